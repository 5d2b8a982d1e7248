"""Runs one agent for a test, captures its output, and cleans up all processes that it starts.

The output goes through a pipe, as under a service manager, and a thread writes it to a file. So the agent never waits
for the test, and the test can read the file at any time. Standard error has a file of its own.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Final

import psutil

from serfmp.testing import processes

OUTPUT_S: Final = 2.0
"""Maximum seconds to wait for the rest of the output after the agent has exited."""

STARTED: Final = "Log data will now stream in"
"""The line that serfmp and Serf print when startup is complete."""


class AgentProcess:
    """A running agent that logs to `directory`.

    Its processes inherit a unique ID in an environment variable, so that cleanup can find them. The ID starts with
    `group`.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], directory: Path, *, cwd: Path, group: str = ""
    ) -> None:
        self._mark = group + uuid.uuid4().hex
        directory.mkdir(parents=True, exist_ok=True)
        self._out = directory / "stdout.log"
        self._err = directory / "stderr.log"
        with self._err.open("wb") as errors:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env={**environment, processes.MARK: self._mark},
                cwd=cwd,
                # Ctrl-C must reach only the test runner, which then kills the agent.
                process_group=0,
            )
        self.root = psutil.Process(self._process.pid)
        """The root of the agent's process tree."""
        self._writer = threading.Thread(
            target=_copy, args=(self._process.stdout, self._out), name=f"output of agent {self.pid}", daemon=True
        )
        self._writer.start()

    @property
    def pid(self) -> int:
        """The PID of the agent's root process."""
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        """Whether the agent's root process has exited."""
        return self._process.poll() is not None

    def log(self) -> str:
        """Return the standard output so far."""
        return self._out.read_text(errors="surrogateescape") if self._out.exists() else ""

    def errors(self) -> str:
        """Return the standard error so far."""
        return self._err.read_text(errors="surrogateescape")

    def left_over(self) -> list[psutil.Process]:
        """Return the running processes with this agent's environment marker, to find orphans after it exits."""
        return processes.marked(self._mark)

    def signal(self, number: int) -> None:
        """Send a signal to the agent's root process, but not to its children."""
        self._process.send_signal(number)

    def pause_tree(self) -> None:
        """Suspend all processes of the agent."""
        processes.stop_tree(self.root)

    def resume_tree(self) -> None:
        """Resume the agent's suspended processes, children first."""
        for process in reversed(processes.tree(self.root)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()

    def kill(self) -> None:
        """Kill all processes of the agent, and wait until they have exited."""
        if not self.has_ended:
            processes.await_end(processes.kill_tree(self.root))
            self._process.wait(processes.END_S)

    def close(self) -> None:
        """Kill the agent and all processes that it started, and finish writing the log. Safe to call repeatedly."""
        try:
            self.kill()
            processes.await_end([one for process in self.left_over() for one in processes.kill_tree(process)])
        finally:
            self._writer.join(OUTPUT_S)
            if self._process.stdout is not None and not self._writer.is_alive():
                self._process.stdout.close()


def _copy(source: IO[bytes], target: Path) -> None:
    """Copy a pipe to a file until all writers have closed it."""
    with target.open("ab", buffering=0) as file, contextlib.suppress(OSError, ValueError):
        while data := os.read(source.fileno(), 65536):
            file.write(data)
