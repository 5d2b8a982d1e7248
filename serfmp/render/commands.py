"""Runs check and reload commands in the background, so that a hung command delays only its own group of templates."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from serfmp.config.template import AGENT_NICE, AGENT_WITHHOLDS, LOAD_ID
from serfmp.errors import command_failure_text
from serfmp.model.rpc_commands import UNAUTHENTICATED
from serfmp.render.plan import ShellCommand
from serfmp.system.paths import temporary_base
from serfmp.system.scripts import start_detached, take_exit

OUTPUT_LIMIT: Final = 2000
"""Maximum bytes of a failed command's output to include in the error message."""

GRACE: Final = 0.5
"""Seconds between SIGTERM, which `sudo` passes on, and SIGKILL, which it cannot."""

_FOR_RENDERER: Final = frozenset({AGENT_NICE, AGENT_WITHHOLDS, LOAD_ID})
"""Environment variables that check and reload commands do not inherit.

Otherwise a nested `serfmp render` would behave as if the agent had started it as a handler.
"""

_TOKENS: Final = ("SERF_RPC_AUTH", "SERF_RPC_AUTH_FILE", "SERFMP_RPC_AUTH", "SERFMP_RPC_AUTH_FILE")


class RunningCommand:
    """A check or reload command that runs in the background. The constructor starts it, and may raise `OSError`.

    The command may start daemons, which outlive the renderer and can keep its output open. So the output goes to a file
    instead of a pipe. On platforms without SIGCHLD, a thread calls `wake()` when the command exits.
    """

    def __init__(self, command: ShellCommand, wake: Callable[[], None] | None = None) -> None:
        self._command = command
        self.text = command.text
        self._deadline = time.monotonic() + command.timeout
        self._output = tempfile.TemporaryFile(buffering=0, dir=temporary_base())  # noqa: SIM115  `end` closes it
        environment = {name: value for name, value in os.environ.items() if name not in _FOR_RENDERER}
        withholds = command.withholds_token or os.environ.get(AGENT_WITHHOLDS)
        withheld = [environment.pop(name, "") for name in _TOKENS if withholds]
        self._lacks_token = any(withheld)
        nice = int(text) if (text := os.environ.get(AGENT_NICE, "")).removeprefix("-").isdecimal() else None
        self.group = start_detached(command.text, command.path, environment, self._output.fileno(), nice, wake)
        self.pid = self.group.pid
        self.is_terminated = False
        """Whether the command was sent SIGTERM. If so, it counts as failed regardless of its exit code."""

    def find_due(self, stop_at: float) -> float:
        """Return when the command is due for SIGTERM or SIGKILL, given that the renderer stops at `stop_at`."""
        return self._deadline if self.is_terminated else min(self._deadline, stop_at)

    def terminate(self) -> None:
        """Send SIGTERM to the command, and allow `GRACE` seconds before SIGKILL.

        The wait continues even if the shell exits, because its children may still be running.
        """
        self.is_terminated, self._deadline = True, time.monotonic() + GRACE
        self.group.terminate()

    def end(self, code: int | None) -> str:
        """Return why the command failed, or "" if it succeeded. If `code` is None, kill the command first."""
        if code is None:
            self.group.kill()
        with self._output as output:
            if code == 0:
                return ""
            output.seek(max(0, os.fstat(output.fileno()).st_size - OUTPUT_LIMIT))
            text = output.read(OUTPUT_LIMIT).decode(errors="replace").replace("\r\n", "\n").strip()
        failure = command_failure_text(code, self._command.timeout)
        if self._lacks_token and UNAUTHENTICATED in text:
            text += "\nSERF_RPC_AUTH is not passed to the command, because withhold_secrets is set"
        return f"{failure} ({self._command.text.strip()})" + (f":\n{text}" if text else "")


def collect_exits(commands: Iterable[RunningCommand]) -> dict[int, int]:
    """Reap all exited children, not only these commands. Return their exit codes by pid."""
    return dict(iter(partial(take_exit, {command.pid: command.group for command in commands}), None))
