"""A watchdog process that kills a cluster's agents and removes its directory if the test runner is killed.

Its arguments are the runner's process ID, the agents' environment marker and the directory. Standard input has a line
for each agent: its process ID and start time. The watchdog cleans up at EOF, or when the runner exits, because a forked
child of the runner may keep the pipe open.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from serfmp.system.signals import note_endings
from serfmp.testing import processes

POLL_S: Final = 0.5


class Keeper:
    """A watchdog process that kills the test agents if the test runner dies.

    The watchdog runs in its own session, so signals to the runner's process group do not reach it.
    """

    def __init__(self, mark: str, directory: Path, environment: Mapping[str, str]) -> None:
        command = [sys.executable, "-P", "-m", __name__, str(os.getpid()), mark, str(directory)]
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            env=environment,
            start_new_session=True,
            bufsize=0,
        )

    def keep(self, process: psutil.Process) -> None:
        """Send an agent's PID to the cleanup watchdog.

        Searching by environment variable would miss agents, because process titles overwrite the environment.
        """
        if self._process.stdin is not None:
            self._process.stdin.write(f"{process.pid} {process.create_time()}\n".encode())

    def dismiss(self) -> None:
        """Kill the watchdog, leaving agents and files untouched."""
        self._process.kill()
        self._process.communicate()


def main(parent: int, mark: str, directory: str) -> None:
    """Wait for the test runner to exit, then kill its agents and remove the directory."""
    lines: list[bytes] = []
    reader = threading.Thread(target=lines.extend, args=(open(0, "rb", buffering=0),), daemon=True)  # noqa: SIM115
    reader.start()
    with suppress(psutil.NoSuchProcess):
        tests = psutil.Process(parent)
        while reader.is_alive() and processes.is_running(tests):
            reader.join(POLL_S)
    reader.join(POLL_S)
    killed = []
    for pid, started in map(bytes.split, lines):
        with suppress(psutil.NoSuchProcess):
            agent = psutil.Process(int(pid))
            if abs(agent.create_time() - float(started)) < 2:  # otherwise the process ID was reused
                killed += processes.kill_tree(agent)
    for process in processes.marked(mark):
        killed += processes.kill_tree(process)
    processes.await_end(killed)
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    note_endings()  # on Windows, Ctrl-C reaches all processes of the console
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3])
