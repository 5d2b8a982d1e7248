"""Runs one process of an agent. The test takes the parts of the supervisor and of the other processes."""

from __future__ import annotations

import os
import signal
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import zmq

from serfmp.agent.child_process import Process
from serfmp.process import frames, heartbeat
from serfmp.process.loop import Loop
from serfmp.system.bus import Endpoints
from serfmp.system.children import CAN_FORK
from tests.harness.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.config.settings import AgentConfig


class Role:
    """The process of a role. Its frames and log lines arrive only while `until` runs the loop."""

    def __init__(
        self,
        role: str,
        config: AgentConfig,
        descriptors: dict[str, int],
        generations: dict[str, int],
        method: str = "fork" if CAN_FORK else "exec",
    ) -> None:
        self.loop = Loop()
        self.config = config
        self.method = method
        self.generations = generations
        self.frames: list[Any] = []
        self.log: list[str] = []
        self.status: int | None = None
        self._temporary = tempfile.TemporaryDirectory(prefix="s")
        self.directory = Path(self._temporary.name)
        self._page = heartbeat.create()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.process = Process(role, 0, 0, {**descriptors, "heartbeat": self._page})
        self.start()

    def start(self) -> None:
        """Start the first or the next generation, and wait until it is ready."""
        self.status = None
        self.frames.clear()
        self.process.start(
            self.loop,
            self.method,
            lambda _process, received: self.frames.append(received),
            lambda _when, level, component, text: self.log.append(f"[{level}] {component}: {text}"),
            self._ended,
            endpoints=Endpoints(str(self.directory)),
            generations=self.generations,
            config=self.config.to_plain(),
        )
        self.until(lambda: frames.Ready() in self.frames, "the role serves")

    def _ended(self, _process: Process, status: int) -> None:
        self.status = status

    def until(self, condition: Callable[[], Any], what: str, deadline_s: float = 60.0) -> Any:
        """Run the loop until the condition holds. Return its value."""

        def run_once() -> Any:
            self.loop.call_later(0.002, lambda: None)
            self.loop.run_once()
            return condition()

        return eventually(run_once, deadline_s, what)

    def announce(self, name: str, generation: int) -> None:
        """Send the generation of another process that was restarted, as the supervisor does."""
        self.generations[name] = generation
        self.process.send(frames.Restarted(name, generation))

    def kill(self) -> None:
        """Kill the process, and wait until it has ended."""
        self.process.signal(signal.SIGKILL)
        self.until(lambda: self.status is not None, "the role is dead")

    def stop(self) -> int:
        """Request a stop, and wait until the process exits. Return the exit code."""
        self.process.send(frames.Stop(1.0))
        self.until(lambda: self.status is not None, "the role has stopped")
        return os.waitstatus_to_exitcode(self.status or 0)

    def close(self) -> None:
        """End the process in any state, and release everything."""
        if self.process.running:
            self.kill()
        self.context.destroy(linger=0)
        os.close(self._page)
        self._temporary.cleanup()
