"""Attacks an agent as strangers could, and measures what honest peers and clients notice.

Two agents; `scripts/harness/attackers.py` attacks the first. Before and during each attack the script pings the agent
over UDP, lets the second agent join it again, and calls its RPC. Memory is the growth of the largest resident set of
each process. Bars: nothing fails, no process restarts, times stay within twice those without an attack (or below a
floor for noise), and all processes together grow by at most 64 MiB and 10 %.

Each attack has an agent of its own, so that no attack profits from an earlier one.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import math
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from scripts.harness.attackers import ATTACKS
from scripts.harness.command_line import parser, run_script
from scripts.harness.mixed_cluster import Workplace
from scripts.harness.report import Progress, Report, quantile
from serfmp.wire.crypto import Keyring
from serfmp.wire.messages import Ping, encode
from serfmp.wire.packet import PacketFormat, seal_packet
from tests.harness import Agent, ConnectionLost, RpcClient, RpcError

TOKEN = "the operator's token"  # noqa: S105  of a test agent
KEY = "Xkzj4sRU9Sc6VlVZ5iUkJ9pgBxWKCqUKFI4dFfZdf4A="

GROWTH_BAR_MIB = 64.0
GROWTH_BAR_SHARE = 0.1

NOISE_S = {"ack p99": 0.02, "join": 0.2, "RPC call": 0.1}
"""Times that are always accepted, because of the noise of the machine."""

ANSWER_S = 10.0
"""Seconds after which a ping, join or call without an answer has failed."""

PING_S = 0.02
CALL_S = 0.2
"""Seconds between two pings, and between two rounds of a join and an RPC call."""


@dataclass(frozen=True, slots=True)
class Options:
    """Attacks by name, whether gossip is encrypted, and seconds of each phase."""

    attacks: tuple[str, ...] = tuple(ATTACKS)
    encrypted: bool = False
    seconds: float = 12.0
    has_time_bars: bool = True
    """Whether acks and answers must come in time."""


@dataclass(slots=True)
class Figures:
    """Measurements of honest peers in one phase: seconds and failures by kind of request."""

    times: dict[str, list[float]] = field(default_factory=lambda: {"ack p99": [], "join": [], "RPC call": []})
    failed: dict[str, int] = field(default_factory=lambda: {"ack p99": 0, "join": 0, "RPC call": 0})

    def summary(self, kind: str) -> float:
        """Return the 99th percentile of acks and the medians of joins and calls."""
        return quantile(self.times[kind], 0.99 if kind == "ack p99" else 0.5)


def run(place: Workplace, options: Options, progress: Progress) -> Report:
    """Carry out all attacks, one after another."""
    kind = "encrypted" if options.encrypted else "plain"
    report = Report(f"An agent with {kind} gossip under attack for {options.seconds:g} s each")
    for name in options.attacks:
        progress.log(name)
        _attack(place, name, options, report)
    return report


def _attack(place: Workplace, name: str, options: Options, report: Report) -> None:
    metrics = place.launch.options("metrics").rpc
    settings = place.directory / "settings.json"
    settings.write_text(json.dumps({"rpc_auth": TOKEN}))
    extra = [f"-config-file={settings}", *([f"-encrypt={KEY}"] if options.encrypted else [])]
    format_ = PacketFormat(Keyring([base64.b64decode(KEY)]) if options.encrypted else None, compress=False)
    victim = place.launch.serfmp("victim", log_level="INFO", extra=[*extra, f"-metrics-addr={metrics}"])
    peer = place.launch.serfmp("peer", log_level="INFO", extra=extra)
    try:
        before = _look(victim, peer, format_, options.seconds / 2)
        resident = _memory(victim, "VmRSS")
        kind = "encrypted" if options.encrypted else "plain"
        command = [sys.executable, "-m", "scripts.harness.attackers", name, str(victim.bind), str(victim.options.rpc)]
        attacker = subprocess.Popen(["nice", *command, str(metrics), kind, str(options.seconds + 2)])
        try:
            time.sleep(1)  # for the attacker to take its places
            during = _look(victim, peer, format_, options.seconds)
        finally:
            attacker.terminate()
            attacker.wait()
        _judge(report, name, before, during, options)
        growth = _memory(victim, "VmHWM") - resident
        allowed = GROWTH_BAR_MIB + GROWTH_BAR_SHARE * resident
        report.require(
            f"{name}: growth of all processes, MiB", growth, f"<= {allowed:.0f}", growth <= allowed, strict=True
        )
        starts = victim.log().count("starting generation")
        report.require_none(f"{name}: processes that were started again", starts, strict=True)
        report.add(f"{name}: size of the log, kB", len(victim.log()) / 1000)
    finally:
        victim.close()
        peer.close()


def _judge(report: Report, name: str, before: Figures, during: Figures, options: Options) -> None:
    for kind in before.times:
        idle, attacked = before.summary(kind), during.summary(kind)
        bar = max(2 * idle, NOISE_S[kind])
        label = f"{name}: {kind}, ms (without: {idle * 1000:.3g})"
        report.require(label, attacked * 1000, f"<= {bar * 1000:.3g}", attacked <= bar or not options.has_time_bars)
        if during.failed[kind]:
            report.require_none(f"{name}: {kind}: failed", during.failed[kind])


# --- honest peers -----------------------------------------------------------------------------------------------------


def _look(victim: Agent, peer: Agent, format_: PacketFormat, seconds: float) -> Figures:
    """Ping, join and call for a number of seconds."""
    figures, until = Figures(), time.monotonic() + seconds
    pinging = threading.Thread(target=_ping, args=(victim, format_, until, figures), daemon=True)
    pinging.start()
    with RpcClient(peer.options.rpc, auth_key=TOKEN) as client:
        while time.monotonic() < until:
            _time(figures, "join", lambda: client.join([str(victim.bind)], replay=False))
            _time(figures, "RPC call", lambda: _call(victim, ANSWER_S))
            time.sleep(CALL_S)
    pinging.join()
    return figures


def _time(figures: Figures, kind: str, action: Callable[[], object]) -> None:
    began = time.monotonic()
    try:
        action()
    except (OSError, ConnectionLost, RpcError):
        figures.failed[kind] += 1
        figures.times[kind].append(math.inf)
    else:
        figures.times[kind].append(time.monotonic() - began)


def _call(agent: Agent, deadline_s: float) -> None:
    with RpcClient(agent.options.rpc, auth_key=TOKEN, deadline_s=deadline_s) as client:
        client.members()


def _ping(victim: Agent, format_: PacketFormat, until: float, figures: Figures) -> None:
    """Send pings one after another."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((victim.bind.host, victim.bind.port))
        for number in itertools.count(1):
            began = time.monotonic()
            if began >= until:
                return
            (ping,) = seal_packet([encode(Ping(number, victim.node))], checksum=False, fmt=format_)
            sock.send(ping)
            if select.select([sock], [], [], 1.0)[0]:
                with contextlib.suppress(OSError):
                    sock.recv(65536)
                figures.times["ack p99"].append(time.monotonic() - began)
            else:
                figures.times["ack p99"].append(math.inf)
                figures.failed["ack p99"] += 1
            time.sleep(PING_S)


# --- memory -----------------------------------------------------------------------------------------------------------


def _memory(agent: Agent, name: str) -> float:
    """Return the sum of a field of /proc/PID/status over all processes, in MiB.

    `VmRSS` is the resident set, and `VmHWM` its peak. Samples would find a peak of some milliseconds only by chance.
    """
    pids = itertools.chain.from_iterable(agent.pids_by_role().values())
    statuses = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return sum(int(status.partition(f"{name}:")[2].split()[0]) for status in statuses) / 1024


def main() -> int:
    """Run the script with the options of the command line."""
    arguments = parser("Attack an agent as strangers could, and measure what honest peers and clients notice.")
    arguments.add_argument(
        "--only", action="append", choices=list(ATTACKS), help="run only this attack; can be repeated"
    )
    arguments.add_argument("--encrypted", action="store_true", help="with encrypted gossip")
    given = arguments.parse_args()
    options = Options(encrypted=given.encrypted)
    if given.short:
        options = replace(options, seconds=4.0)
    if given.only:
        options = replace(options, attacks=tuple(given.only))
    return run_script(given, lambda place: run(place, options, Progress()))


if __name__ == "__main__":
    sys.exit(main())
