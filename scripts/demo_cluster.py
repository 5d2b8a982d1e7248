"""Run five agents on 127.0.0.1, each with a small web service, until Ctrl-C."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from serfmp.system.children import end_with

HOST: Final = "127.0.0.1"
ZONES: Final = {"web1": "east", "web2": "east", "web3": "west", "web4": "west", "web5": "north"}
KINDS: Final = ("http", "dns", "rpc", "gossip", "web")
"""Each kind has a port for each node, in this order."""

PORTS: Final = len(KINDS) * len(ZONES)
FIRST_PORT: Final = 18500

START_TIME: Final = 120.0
END_TIME: Final = 10.0
BACK_AFTER: Final = 20.0
"""Seconds after which a program that has ended is started again."""

DEPLOY: Final = 'read -r version; sleep 2; echo "ok, version $version" > health; echo "installed $version"'
ENDING: Final = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


class DemoError(Exception):
    """The demo cannot start."""


@dataclass(slots=True)
class Program:
    """An agent or a web service. Its log and the file with its process ID are in its directory."""

    name: str
    directory: Path
    command: list[str]
    process: subprocess.Popen[bytes] | None = None
    ended_at: float | None = None

    @property
    def title(self) -> str:
        """The program in a sentence."""
        return f"The {self.name} of {self.directory.name}"

    @property
    def log(self) -> Path:
        """The file with its output."""
        return self.directory / f"{self.name}.log"

    @property
    def pid_file(self) -> Path:
        """The file with its process ID. It exists only while the program runs."""
        return self.directory / f"{self.name}.pid"

    def start(self) -> None:
        """Start it in its own session, so that only the demo gets Ctrl-C."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SERF")}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command,
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=partial(_prepare_child, os.getpid()),  # noqa: PLW1509  the demo has no threads
            )
        self.pid_file.write_text(f"{self.process.pid}\n")
        self.ended_at = None

    def has_ended(self) -> bool:
        """Return whether it has been started, and runs no more."""
        return self.process is not None and self.process.poll() is not None


def _prepare_child(parent: int) -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING)
    end_with(parent)


class Demo:
    """The programs, and their files in a temporary directory."""

    def __init__(self, directory: Path, first_port: int) -> None:
        self._directory = directory
        self._first_port = first_port
        self._programs = [program for node in ZONES for program in self._prepare(node)]

    def port(self, kind: str, node: str = "web1") -> int:
        """Return a port of a node."""
        return self._first_port + KINDS.index(kind) * len(ZONES) + list(ZONES).index(node)

    def run(self) -> None:
        """Start all programs, and keep them running until a signal arrives. Raise `DemoError`."""
        try:
            print(f"Starting {len(ZONES)} agents...", flush=True)
            # The others join the first node, so its page has their joins in its timeline.
            if self._start(self._programs[:2], passing=1) and self._start(self._programs[2:], passing=len(ZONES)):
                print(self._instructions(), flush=True)
                while _pause():
                    self._revive()
        finally:
            self._end()

    def _prepare(self, node: str) -> list[Program]:
        directory = self._directory / node
        (directory / "site").mkdir(parents=True)
        (directory / "site/health").write_text("ok, version v1\n")
        check = {"http": "/health", "every": "1s", "rise": 1, "fall": 2}
        config = {
            "node_name": node,
            "bind": f"{HOST}:{self.port('gossip', node)}",
            **{f"{kind}_addr": f"{HOST}:{self.port(kind, node)}" for kind in ("http", "dns", "rpc")},
            "tags": {"role": "web", "zone": ZONES[node]},
            "services": [{"name": "web", "port": self.port("web", node), "check": check}],
            "orchestration": True,
            "state_dir": str(directory / "state"),
            "event_handlers": [{"on": ["query:deploy"], "run": DEPLOY, "cwd": str(directory / "site")}],
            "retry_join": [] if node == "web1" else [f"{HOST}:{self.port('gossip')}"],
            "retry_interval": "1s",
        }
        (directory / "agent.json").write_text(json.dumps(config, indent=2))
        python = [sys.executable, "-P", "-m"]
        server = [*python, "http.server", "--bind", HOST, "--directory", "site", str(self.port("web", node))]
        return [
            Program("service", directory, server),
            Program("agent", directory, [*python, "serfmp", "agent", "-config-file=agent.json"]),
        ]

    def _start(self, programs: Sequence[Program], passing: int) -> bool:
        """Start programs, and wait until so many services pass. Return False after a signal."""
        for program in programs:
            program.start()
        deadline = time.monotonic() + START_TIME
        while (count := self._count_passing()) < passing:
            for program in filter(Program.has_ended, self._programs):
                raise DemoError(f"{program.title} has ended:\n{program.log.read_text(errors='replace')[-2000:]}")
            if time.monotonic() > deadline:
                raise DemoError(f"Only {count} of {passing} services pass after {START_TIME:g} s.")
            if not _pause():
                return False
        return True

    def _count_passing(self) -> int:
        with suppress(OSError, HTTPException), closing(HTTPConnection(HOST, self.port("http"), 1)) as connection:
            connection.request("GET", "/services/web?passing")
            response = connection.getresponse()
            return len(json.load(response)["services"]) if response.status == 200 else 0
        return 0

    def _instructions(self) -> str:
        program = Path(__file__).with_name("serfmp")
        is_near = program.is_relative_to(Path.cwd())
        serfmp = shlex.quote(f"./{program.relative_to(Path.cwd())}" if is_near else str(program))
        service, agent = (shlex.quote(str(self._directory / name)) for name in ("web2/service.pid", "web4/agent.pid"))
        steps = {
            "talk to web1": f"export SERF_RPC_ADDR={HOST}:{self.port('rpc')}",
            "find the service by DNS": f"dig @{HOST} -p {self.port('dns')} +short web.service.serf SRV",
            "store a value on all nodes": f"{serfmp} value set app/color green",
            "deploy to one node after another": f"{serfmp} rollout deploy v2 -drain=1s",
            "stop the service of web2": f"kill $(cat {service})",
            "kill the agent of web4": f"kill -KILL $(cat {agent})",
        }
        return (
            f"\nOpen http://{HOST}:{self.port('http')}/ and watch it while you try these in another terminal:\n\n"
            + "".join(f"  # {purpose}\n  {command}\n" for purpose, command in steps.items())
            + f"\nWhat you stop comes back after {BACK_AFTER:g} s. Logs and configuration are in {self._directory}.\n"
            + "Ctrl-C ends everything, and removes that directory."
        )

    def _revive(self) -> None:
        for program in filter(Program.has_ended, self._programs):
            if program.ended_at is None:
                program.ended_at = time.monotonic()
                program.pid_file.unlink(missing_ok=True)
                print(f"{program.title} has ended.", flush=True)
            elif time.monotonic() > program.ended_at + BACK_AFTER:
                program.start()
                print(f"{program.title} starts again.", flush=True)

    def _end(self) -> None:
        processes = [program.process for program in self._programs if program.process is not None]
        for process in processes:
            process.terminate()
        deadline = time.monotonic() + END_TIME
        for process in processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(deadline - time.monotonic())
            process.kill()
            process.wait()


def _pause() -> bool:
    """Wait a moment. Return False if a signal asks for the end."""
    time.sleep(0.1)
    return ENDING.isdisjoint(signal.sigpending())


def _require_free(first: int) -> None:
    for port in range(first, first + PORTS):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                tcp.bind((HOST, port))
                udp.bind((HOST, port))
            except OSError as error:
                raise DemoError(
                    f"Cannot use {HOST}:{port}: {error.strerror}. The demo needs the ports {first} to "
                    f"{first + PORTS - 1}. End the program that has it, or choose another first port with --port."
                ) from None


def main() -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser("scripts/demo", description=__doc__)
    about = f"the first of {PORTS} ports, and that of the page (default: {FIRST_PORT})"
    parser.add_argument("--port", type=int, default=FIRST_PORT, help=about)
    first = parser.parse_args().port
    if not 1 <= first <= 65536 - PORTS:
        parser.error(f"--port must be from 1 to {65536 - PORTS}")
    # Blocked, no signal interrupts a start or the cleanup.
    signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
    try:
        _require_free(first)
        with tempfile.TemporaryDirectory(prefix="serfmp-demo-") as directory:
            Demo(Path(directory), first).run()
    except DemoError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
