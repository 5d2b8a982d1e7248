"""The systems on which serfmp can be run from Linux: Linux itself, and the stand-ins of macOS and Windows.

The harness always stays on Linux. A Windows process is a Linux process, too, so it gets signals and has the agent's
mark. But it is no child of its Windows parent, and has another process id there.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from tests.harness import processes
from tests.harness.agents import ROOT, Agent

LIMIT_S: Final = 180.0
"""Maximum seconds of any step. Under Wine on a busy machine, the start of an interpreter takes several."""


@dataclass(frozen=True, slots=True)
class System:
    """`python` starts the system's Python from Linux. `executable` is its path on the system."""

    name: str
    python: Sequence[str]
    executable: str

    def path(self, path: Path | str) -> str:
        """Return a path as users of the system write it."""
        return "Z:" + str(path).replace("/", "\\") if self.name == "windows" else str(path)

    def start(self, *words: str, agent: Agent | None = None, cwd: Path = ROOT) -> "subprocess.Popen[str]":
        """Start a command of serfmp. Its standard error goes to the pipe of its output."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
        environment["PYTHONPATH"] = str(ROOT)
        if agent:
            environment["SERF_RPC_ADDR"] = str(agent.options.rpc)
        return subprocess.Popen(
            [*self.python, "-m", "serfmp", *words],
            cwd=agent.options.directory if agent else cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
        )

    def run(self, *words: str, agent: Agent | None = None, cwd: Path = ROOT) -> tuple[int, str]:
        """Return exit code and output of a command of serfmp. Assert that it prints no traceback."""
        return finish(self.start(*words, agent=agent, cwd=cwd))

    def ask(self, agent: Agent, *words: str) -> str:
        """Return the output of a command that must succeed."""
        code, output = self.run(*words, agent=agent)
        assert code == 0, output
        return output


def finish(command: "subprocess.Popen[str]") -> tuple[int, str]:
    """Return exit code and remaining output of a command. Assert that it prints no traceback."""
    with command:
        try:
            output, _ = command.communicate(timeout=LIMIT_S)
        finally:
            command.kill()
    assert "Traceback" not in output, output
    return command.returncode, output


LINUX: Final = System("linux", ("env", "-u", "SERFMP_SYSTEM", sys.executable), sys.executable)
POSIX: Final = System("posix", (str(ROOT / "scripts/with-posix"), sys.executable), sys.executable)
WINDOWS: Final = System("windows", ("winpython",), f"Z:{os.environ.get('SERFMP_WINDOWS_PYTHON')}".replace("/", "\\"))

HAS_WINE: Final = "SERFMP_WINDOWS_PYTHON" in os.environ
"""Whether this process runs in `scripts/with-wine`."""


def list_processes(agent: Agent) -> list[psutil.Process]:
    """Return the running processes of an agent with its scripts, also after its first process has ended."""
    found = set(agent.left_over())
    with contextlib.suppress(psutil.NoSuchProcess):
        found.update(() if agent.has_ended else processes.tree(psutil.Process(agent.pid)))
    return sorted(filter(processes.is_running, found), key=lambda process: process.pid)


def find_processes(agent: Agent, *texts: str) -> list[psutil.Process]:
    """Return the processes of an agent, except the first, whose command line or title contains one of the texts."""
    found = []
    for process in list_processes(agent):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.pid != agent.pid and any(text in " ".join(process.cmdline()) for text in texts):
                found.append(process)
    return found
