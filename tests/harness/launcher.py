"""Starts agents with addresses and directories of their own, and ends them in reverse order."""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

from tests.harness.addresses import LoopbackAllocator
from tests.harness.agents import Agent, AgentOptions, start_serf, start_serfmp
from tests.harness.programs import require


class Launcher:
    """A context manager that ends all agents that it started."""

    def __init__(self, directory: Path, loopback: LoopbackAllocator) -> None:
        self._directory = directory
        self._loopback = loopback
        self._stack = contextlib.ExitStack()
        self._started = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def serfmp(self, node: str, *, join: Sequence[Agent | str] = (), **options: Any) -> Agent:
        """Start our agent and wait until it is ready. Other keywords: see `AgentOptions`, and `wait=False`."""
        return self._start(start_serfmp, node, join, options)

    def serf(self, node: str, *, join: Sequence[Agent | str] = (), **options: Any) -> Agent:
        """Start the real agent and wait until it is ready. Other keywords: see `AgentOptions`, and `wait=False`."""
        require("serf")
        return self._start(start_serf, node, join, options)

    def options(self, node: str, **options: Any) -> AgentOptions:
        """Return options with unique addresses and a directory, unless they are given."""
        self._started += 1
        address = self._loopback.address()
        given = {
            "bind": self._loopback.endpoint(address),
            "rpc": self._loopback.endpoint(address),
            "directory": self._directory / f"{self._started}-{node}",
            **options,
        }
        return AgentOptions(node=node, **given)

    def _start(
        self,
        start: Callable[[AgentOptions], Agent],
        node: str,
        join: Sequence[Agent | str],
        options: dict[str, Any],
    ) -> Agent:
        wait = options.pop("wait", True)
        addresses = [other if isinstance(other, str) else str(other.bind) for other in join]
        agent = self._stack.enter_context(start(self.options(node, join=addresses, **options)))
        return agent.wait_ready() if wait else agent
