"""A day of one agent with all features, among 10,000 invented members with 20,000 instances, and with a full store.

Each row is a step. A *turn* is one iteration of a process's event loop, during which that process answers nothing. Its
limit applies to CPU time, because on a busy machine the wall time includes the work of other programs.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgpack

from scripts.bench.bench import OURS, Bench, UnavailableError
from scripts.bench.full_store import write_values
from serfmp.client import Client
from serfmp.values.limits import KEYS_LIMIT, STORE_LIMIT
from serfmp.wire.messages import Dead, Message
from tests.harness import Agent, Endpoint, eventually
from tests.harness.agents import ROOT
from tests.harness.browser import PROGRAM, Tab, start_browser
from tests.harness.commands import run_command
from tests.harness.debian import find_previous_release
from tests.harness.discovery import ask_dns, http_get, own_network
from tests.harness.invented_fleet import INSTANCES, SERVICES, ZONES, announce, invent_record
from tests.harness.invented_members import PORT, address, name, send_gossip
from tests.harness.resources import pss_mb

ON_REQUEST: Final = True

STALL_MS: Final = 250
DEADLINE_S: Final = 300
CLIENTS: Final = 100

GOSSIP: Final = Endpoint("127.0.0.1", PORT + 1)
DNS: Final = Endpoint("127.0.0.1", 8600)
HTTP: Final = Endpoint("127.0.0.1", 8500)

LIST_VALUES: Final = (
    {"Command": "handshake", "Seq": 1},
    {"Version": 1},
    {"Command": "value-list", "Seq": 2},
    {"Prefix": ""},
)

TEMPLATE: Final = """\
{% for name in services %}{% for one in services[name] %}{{ name }} {{ one.address }}:{{ one.port }}
{% endfor %}{% endfor %}"""


def measure(bench: Bench) -> None:
    """Take the agent through its day."""
    bench.require("ip", "git", PROGRAM)
    bench.require_root()
    members = bench.choose(10_000, short=60)
    command = [sys.executable, "-m", "tests.harness.invented_fleet", str(members)]
    with own_network(), subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as fleet:
        try:
            if not (fleet.stdout and fleet.stdout.readline()):
                raise RuntimeError("the invented members have not started")
            day = _Day(bench, members)
            day.live()
            day.serve()
            day.lose_a_zone()
        finally:
            fleet.kill()


class _Day:
    def __init__(self, bench: Bench, members: int) -> None:
        self._bench = bench
        self._members = members
        self._keys = bench.choose(KEYS_LIMIT, short=20)
        self._table = bench.table("longest turn: CPU ms", "wall ms", "time, s", "memory, MiB")
        self._turns = bench.directory / "turns"
        self._agent: Agent

    def live(self) -> None:
        """Start on an empty disk, and then on the files of the last release."""
        with self._step("first join"):
            self._start("new")
        with self._step("filling the store"):
            self._fill()
        self._agent.close()

        self._start("upgraded", _unpack_last_release(self._bench.directory / "release"))
        self._fill()
        self._run("drain")
        last = name(self._members - 1).encode()
        lists = self._bench.directory / "upgraded/last-lists"
        eventually(lambda: last in lists.read_bytes(), DEADLINE_S, "the members are stored", ignoring=(OSError,))
        for label, stop in ("upgrade", self._stop), ("restart", self._stop), ("start after a kill", self._kill):
            with self._step(label):
                stop()
                self._start("upgraded")
            _check(len(json.loads(self._run("value", "export"))["values"]) == self._keys, "all values are there")
            _check("draining" in self._run("services", "own"), "the drain is there")
        self._run("undrain")
        with self._step("reload"):
            self._run("reload")

    def serve(self) -> None:
        """Ask for everything that lists the whole cluster."""
        instances, rendered = INSTANCES * self._members + 1, self._bench.directory / "rendered"
        with self._step(f"DNS: all {SERVICES} services"):
            answers = [ask_dns(DNS, f"service-{number}.service.serf").answer for number in range(SERVICES)]
            _check(any(answers), "DNS lists instances")
        with self._step("HTTP: all checks"):
            _check(len(http_get(HTTP, "/v1/health/state/any").json()) >= instances, "HTTP lists all checks")
        with self._step("a template with all instances"):
            rendered.with_suffix(".j2").write_text(TEMPLATE)
            self._run("render", "-once", f"-template={rendered}.j2:{rendered}")
            _check(len(rendered.read_text().splitlines()) == instances, "the template lists all instances")
        with (
            start_browser() as browser,
            contextlib.closing(Tab(browser, HTTP)) as tab,
            self._step("web UI: four views"),
        ):
            for view, text in ("", "members"), ("members", name(0)), ("services", "service-1"), ("values", "k1"):
                tab.show(view).locator("main", has_text=text).wait_for()
            _check(not tab.errors, f"the page has no errors, but {tab.errors}")
        with self._step("`services`"):
            _check("service-1" in self._run("services"), "the command lists services")
        with self._step("`doctor`"):
            findings = run_command(self._agent, "doctor", timeout_s=DEADLINE_S).stdout
            _check(f"with {self._members + 1} members" in findings, f"the doctor sees all members, but says {findings}")
        with self._step("`top -once`"):
            _check(name(0) in self._run("top", "-once"), "top lists members")
        with self._step("`rollout -dry-run` of a zone"):
            _check(name(0) in self._run("rollout", "deploy", "-tag=zone=0", "-dry-run"), "the plan has targets")
        with contextlib.ExitStack() as clients, self._step(f"{CLIENTS} clients that leave the store unread"):
            for _ in range(CLIENTS):
                client = clients.enter_context(socket.create_connection((GOSSIP.host, self._agent.options.rpc.port)))
                client.sendall(b"".join(map(msgpack.packb, LIST_VALUES)))
            self._read_stats()  # it waits behind them

    def lose_a_zone(self) -> None:
        """Let a third of the members fail, and return."""
        zone = range(0, self._members, ZONES)
        deaths = [Dead(1, name(number), name(1)) for number in zone]
        returns = [announce(number, invent_record(number), incarnation=2) for number in zone]
        with self._step("a zone fails and returns"):
            self._gossip(deaths, lambda: self._read_stats()["failed"] == str(len(zone)))
            self._gossip(returns, lambda: self._read_stats()["failed"] == "0")
        crashes = [line for line in self._agent.log().splitlines() if "starting generation" in line]
        _check(not crashes, f"no process has ended, but {crashes}")

    @contextlib.contextmanager
    def _step(self, label: str) -> Iterator[None]:
        self._bench.log(label)
        self._turns.write_text("")
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began
        time.sleep(self._bench.choose(1.0, short=0.0))  # other processes may still work on the step
        turns = [line.split() for line in self._turns.read_text().splitlines()]
        cpu, wall, duration, memory = self._table.columns
        self._table.add(label, cpu, max((float(turn[0]) for turn in turns), default=0), at_most=STALL_MS)
        self._table.add(label, wall, max((float(turn[1]) for turn in turns), default=0))
        self._table.add(label, duration, seconds)
        self._table.add(label, memory, pss_mb(self._agent.pid))
        self._turns.rename(self._turns.with_name(f"turns of {label}"))  # with --keep, they tell which process was slow

    def _start(self, state: str, checkout: Path = ROOT) -> None:
        """Start the agent, and wait until it has all members, instances and values."""
        directory = self._bench.directory / state
        directory.mkdir(exist_ok=True)
        flags = [
            "-orchestration",
            "-registration",
            f"-dns-addr={DNS}",
            f"-http-addr={HTTP}",
            f"-service=own:{HTTP.port}",
        ]
        flags += [f"-state-dir={directory}", f"-snapshot={directory}/snapshot", "-rejoin"]
        flags.append(f"-retry-join={socket.inet_ntoa(address(0))}:{PORT}")
        handlers = ["query:deploy=true", "member-join,member-failed=wc -l", "user:note=true"]
        env = {"PYTHONPATH": f"{checkout}:{ROOT}/tests/harness/injected", "SERFMP_TURNS": str(self._turns)}
        env["SERFMP_RESTART_ON_SIGTERM"] = "1"
        rpc = Endpoint(GOSSIP.host, 7373)
        self._agent = self._bench.start(OURS, "agent", bind=GOSSIP, rpc=rpc, extra=flags, handlers=handlers, env=env)

        def is_current() -> bool:
            stats = self._read_stats()
            has_records = int(stats.get("records", 0)) >= self._members and stats["records_outdated"] == "0"
            return has_records and not stats.get("doubt") and not stats.get("values_doubt")

        eventually(is_current, DEADLINE_S, "the agent knows the cluster", interval_s=0.2)

    def _stop(self) -> None:
        self._agent.signal(signal.SIGTERM)
        self._agent.wait_exit(DEADLINE_S)
        self._agent.close()

    def _kill(self) -> None:
        self._agent.close()

    def _fill(self) -> None:
        with Client(str(self._agent.options.rpc)) as client:
            write_values(client, ((f"k{key}", os.urandom(STORE_LIMIT // KEYS_LIMIT)) for key in range(self._keys)))

    def _read_stats(self) -> dict[str, str]:
        with Client(str(self._agent.options.rpc)) as client:
            return dict(client.stats()["serf"])

    def _run(self, *words: str) -> str:
        done = run_command(self._agent, *words, timeout_s=DEADLINE_S)
        _check(done.returncode == 0, f"{words[0]} succeeds, but it prints {(done.stdout + done.stderr)[-2000:]}")
        return done.stdout

    def _gossip(self, messages: Sequence[Message], has_arrived: Callable[[], bool]) -> None:
        def send() -> bool:
            for start in range(0, len(messages), 8):
                send_gossip(self._agent, messages[start : start + 8])
                time.sleep(0.002)
            return has_arrived()

        eventually(send, DEADLINE_S, "the agent has heard of the zone", interval_s=0.5)


def _check(holds: bool, expectation: str) -> None:
    if not holds:
        raise RuntimeError(f"expected that {expectation}")


def _unpack_last_release(directory: Path) -> Path:
    commit = find_previous_release()
    archive = subprocess.run(["git", "archive", commit, "serfmp"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise UnavailableError(f"this clone lacks the commit {commit}")
    directory.mkdir()
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return directory
