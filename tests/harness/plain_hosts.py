"""Hosts without systemd, for programs that those of `hosts` may not run, such as Podman. Needs root.

A plain host is a network namespace and a directory. It runs the checkout instead of the package. In its scripts, paths
under /etc, /run and /srv lead into that directory, so that commands of the manual work with few changes.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.harness.commands import ROOT, SERFMP
from tests.harness.discovery import running
from tests.harness.hosts import DEADLINE_S
from tests.harness.routed_hosts import RoutedHost


class PlainHost(RoutedHost):
    """One host, inside `routed_hosts.router`. Its programs and files exist until `stack` is closed."""

    def __init__(self, stack: ExitStack, name: str) -> None:
        super().__init__(stack)
        self.name = name
        self._stack = stack
        # Not pytest's directory, which is too long for the path of a socket.
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=name, dir="/tmp")))
        for child in ("bin", "etc/serfmp", "run", "srv"):
            (self.directory / child).mkdir(parents=True)
        self.add_program("serfmp", *SERFMP)

    def add_program(self, name: str, *command: str) -> None:
        """Make `name` a program on this host's PATH that runs the command."""
        path = self.directory / "bin" / name
        path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        path.chmod(0o755)

    def attempt(
        self, script: str, *, stdin: str = "", timeout_s: float = DEADLINE_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a script with `bash -e`, and return its exit code and outputs."""
        command, stdin = self._command(script), self._move_paths(stdin)
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False)

    def run(self, script: str, *, stdin: str = "") -> str:
        """Run a script that must succeed, and return its standard output."""
        done = self.attempt(script, stdin=stdin)
        assert done.returncode == 0, f"{self.name}: exit code {done.returncode}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, command: str) -> None:
        """Run a command in the background. An exception gets the end of its output."""
        logs = Path(tempfile.mkdtemp(dir=self.directory))
        self._stack.enter_context(running(self._command(f"exec {command}"), logs))

    def _command(self, script: str) -> list[str]:
        variables = [f"PATH={self.directory}/bin:{os.environ['PATH']}", f"HOME={self.directory}", f"PYTHONPATH={ROOT}"]
        environment = ["env", "--ignore-environment", f"--chdir={self.directory}", *variables]
        return [*self.namespace.prefix, *environment, "bash", "-ec", self._move_paths(script)]

    def _move_paths(self, text: str) -> str:
        return re.sub(r"(?<![\w/])/(?=etc/|run/|srv/)", f"{self.directory}/", text)
