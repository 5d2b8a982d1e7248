"""Lets each process of an agent fail in each way, under load, with real agents watching.

Two agents of serfmp and two real ones, profile lan. User events go through the cluster, a handler of s1 records some of
them, a client calls s1 ten times a second, and streams are open at all agents. Then every process of s1 gets every
fault of `scripts/harness/faults.py`. The script measures the time until the supervisor notices, and from then until the
process does its work again: an ack (gossip, detector), an answer (rpc), a handled event (workers), a line
(logger), or a newcomer that finds the agent and is found by it (mdns). Bars for the whole run: no dead message about s1
on the wire, no agent shows s1 as failed or left, no event is lost or repeated, and every request gets an answer or an
error in time.
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from scripts.harness.clients import REQUEST_S, EventFollower, MemberClient
from scripts.harness.command_line import parser, run_script
from scripts.harness.event_load import HANDLED, EventLoad, Sent, outcome
from scripts.harness.faults import STOPPED_S, Fault, environment, inject
from scripts.harness.gossip_capture import Pinger, Watch, summarize
from scripts.harness.mdns_neighbor import find_agents, loopback_name, new_cluster
from scripts.harness.mixed_cluster import JOINED_S, Cluster
from scripts.harness.report import Progress, Report, quantile
from tests.harness import (
    Agent,
    Launcher,
    MemberRecord,
    NeverHeld,
    Stream,
    UserRecord,
    eventually,
)

VICTIM = "s1"
PEERS = ("s2", "r1", "r2")

ROLES = ("gossip", "detector", "rpc", "worker-0", "logger")

DISCOVERS = "mdns"
"""A further role, of agents with `-discover`."""

SERVING_BAR_S = 1.0
"""Maximum seconds from the supervisor's log line until the process works again."""

NOTICED_S = 20.0
"""Seconds within which the supervisor must notice a fault."""

SERVED_S = 30.0
"""Seconds after which the script continues although a process does not work."""

GAP_MARGIN_S = 2.0
"""Seconds by which a gap in a stream can be longer than the time without rpc."""

PROBE_EVERY_S = 0.1
LOOK_EVERY_S = 0.01

LOG_FILE = "agent.log"

PROBE = "probe"
"""Name of the events that test whether handlers run."""

SETTLE_S = 30.0

SILENT = frozenset({Fault.STOP, Fault.SPIN})
"""Faults after which a process does not answer until the supervisor notices: peers may suspect it, but not more."""


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Options:
    """Times are in seconds, rates in events per second."""

    roles: tuple[str, ...] = (*ROLES, DISCOVERS)
    faults: tuple[Fault, ...] = tuple(Fault)
    rounds: int = 1
    victim_rate: float = 40.0
    other_rate: float = 20.0
    calm: float = 2.0
    serving_bar: float = SERVING_BAR_S


SHORT = Options(roles=("gossip", "detector", "rpc", "worker-0"), faults=(Fault.KILL, Fault.RAISE))


@dataclass(frozen=True, slots=True)
class Done:
    """A fault: seconds until it was noticed, and from then until the process worked again. Infinity means never."""

    role: str
    fault: Fault
    noticed: float
    served: float


def run(launch: Launcher, directory: Path, options: Options, progress: Progress) -> Report:
    """Cause all faults. `directory` gets the files of handlers and faults."""
    discovered = new_cluster() if DISCOVERS in options.roles else ""
    cluster = _start(launch, directory, discovered)
    victim = cluster[VICTIM]
    streams = {name: cluster[name].stream("*") for name in PEERS}
    follower = EventFollower(victim)
    client = MemberClient(victim)
    pinger = Pinger(launch.options("pinger").bind)
    rates = {victim: options.victim_rate, cluster["s2"]: options.other_rate}
    rows: list[Done] = []
    progress.log("the cluster is complete")
    with contextlib.closing(pinger), Watch(cluster.agents.values(), pinger) as watch, EventLoad(rates) as load:
        load.start()
        client.start()
        for _ in range(options.rounds):
            for fault in options.faults:
                for role in options.roles:
                    time.sleep(options.calm)
                    rows.append(_harm(victim, role, fault, directory, pinger, watch, discovered))
                    row = rows[-1]
                    progress.log(
                        f"{role} {fault.value}: noticed after {row.noticed:.2f} s, serving {row.served:.2f} s later; "
                        f"accused: {summarize(watch.accusations)}"
                    )
        time.sleep(options.calm)
        load.stop()
        client.stop()
        settled = _settle(cluster, directory, load.sent)
        follower.stop()
        unhealthy = cluster.unhealthy()
        watch.close()
    report = Report(f"{len(rows)} faults of {VICTIM}'s processes")
    _judge_faults(report, rows, options)
    _judge_peace(report, watch, cluster, unhealthy, options)
    gone = [
        record.kind
        for stream in streams.values()
        for record in stream.records
        if isinstance(record, MemberRecord) and record.kind != "member-join"
    ]
    report.require_none("member events except joins on the streams of the peers", len(gone))
    _judge_clients(report, client, load.sent, options)
    erased = victim.log().count("starts without the state of its predecessors")
    report.require_none("processes that started without their saved state", erased, strict=True)
    # A stuck rpc process has not sent what came since its fault, nor what another stuck process had delayed until then.
    gap = GAP_MARGIN_S + _longest(rows, "rpc") + _longest(rows, "gossip", "detector")
    _judge_events(report, cluster, load.sent, streams, follower, gap, directory, settled)
    return report


def _start(launch: Launcher, directory: Path, discovered: str) -> Cluster:
    handled, probed = directory / "handled", directory / "probed"
    handlers = [
        f"user:{HANDLED}=exec cat >> '{handled}'",
        f"user:{PROBE}=exec cat >> '{probed}'",
    ]
    # One worker, so that both handlers are in the process that is harmed.
    extra = [f"-log-file={directory / LOG_FILE}", "-workers=1"]
    if discovered:
        extra += [f"-discover={discovered}", f"-mdns-iface={loopback_name()}"]
    victim = launch.serfmp(
        VICTIM, profile="lan", log_level="INFO", handlers=handlers, env=environment(directory), extra=extra
    )
    agents = {VICTIM: victim}
    for name in PEERS:
        begin = launch.serfmp if name.startswith("s") else launch.serf
        agents[name] = begin(name, join=[victim], profile="lan", log_level="INFO")
    cluster = Cluster(agents)
    cluster.wait_alive(JOINED_S)
    return cluster


# --- one fault --------------------------------------------------------------------------------------------------------


def _pid(agent: Agent, role: str) -> int:
    """Return the pid of a role, or of the worker with this index; 0 if there is none."""
    kind, _, index = role.partition("-")
    pids = agent.pids_by_role().get(kind, ())
    if index:
        for pid in pids:
            with contextlib.suppress(OSError):
                if f"serfmp: {role} ".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                    return pid
        return 0
    return pids[0] if pids else 0


def _harm(
    victim: Agent, role: str, fault: Fault, directory: Path, pinger: Pinger, watch: Watch, discovered: str
) -> Done:
    old = eventually(lambda: _pid(victim, role), SERVED_S, f"{role} of {VICTIM} runs")
    inject(fault, old, directory)
    began = time.monotonic()
    marks = (f"{role} (pid {old}) ended", f"{role} (pid {old}) is stuck")
    try:
        eventually(
            lambda: any(mark in victim.log() for mark in marks), NOTICED_S, "it is noticed", interval_s=LOOK_EVERY_S
        )
    except NeverHeld:
        return Done(role, fault, math.inf, math.inf)
    noticed = time.monotonic()
    with contextlib.suppress(NeverHeld):
        eventually(lambda: _pid(victim, role) not in {0, old}, SERVED_S, "a new process", interval_s=LOOK_EVERY_S)
        if role == DISCOVERS:
            _discovery(victim, discovered)
        else:
            _service(victim, role, directory, pinger, watch)
        return Done(role, fault, noticed - began, time.monotonic() - noticed)
    return Done(role, fault, noticed - began, math.inf)


def _service(victim: Agent, role: str, directory: Path, pinger: Pinger, watch: Watch) -> None:
    """Wait until a process does the work of this role again."""
    match role.partition("-")[0]:
        case "gossip" | "detector":
            _again(lambda: [pinger.ping(victim)], watch.acked)
        case "rpc":

            def answers() -> bool:
                with victim.connect() as client:
                    client.call("members", deadline_s=REQUEST_S)
                return True

            eventually(answers, SERVED_S, "rpc answers", ignoring=(OSError, AssertionError), interval_s=LOOK_EVERY_S)
        case "logger":
            file = directory / LOG_FILE
            size = file.stat().st_size
            # The agent logs each new client at level INFO.

            def connect() -> list[None]:
                victim.connect().close()
                return []

            _again(connect, lambda _: file.stat().st_size > size)
        case _:
            probed = directory / "probed"
            name = f"{role}-{time.monotonic_ns()}".encode()

            def send() -> list[bytes]:
                with contextlib.suppress(OSError, AssertionError):
                    victim.event(PROBE, name + b"-%d" % time.monotonic_ns())
                return [name]

            _again(send, lambda sent: probed.exists() and any(one in probed.read_bytes() for one in sent))


def _discovery(victim: Agent, discovered: str) -> None:
    """Wait until a newcomer finds the agent."""
    eventually(lambda: str(victim.bind) in find_agents(discovered), SERVED_S, "it answers", interval_s=0.0)


def _again(begin: Callable[[], list[T]], done: Callable[[list[T]], bool]) -> None:
    """Call `begin` every `PROBE_EVERY_S` seconds, until `done` is true for its results."""
    begun: list[T] = begin()
    last = time.monotonic()

    def look() -> bool:
        nonlocal last
        if time.monotonic() - last >= PROBE_EVERY_S:
            begun.extend(begin())
            last = time.monotonic()
        return done(begun)

    eventually(look, SERVED_S, "the service is there", interval_s=LOOK_EVERY_S)


# --- verdicts ---------------------------------------------------------------------------------------------------------


def _settle(cluster: Cluster, directory: Path, sent: Sequence[Sent]) -> bool:
    """Wait until the handler has all events of s1 and s2, except those whose script was cut short.

    Return False after `SETTLE_S`.
    """

    def complete() -> bool:
        return _lost_at_handler(directory, sent) <= _cut_short(cluster[VICTIM])

    try:
        eventually(complete, SETTLE_S, "no more events in flight", interval_s=0.25)
    except NeverHeld:
        return False
    time.sleep(STOPPED_S / 5)
    return True


def _handled(directory: Path) -> Counter[bytes]:
    file = directory / "handled"
    return Counter(file.read_bytes().splitlines()) if file.exists() else Counter()


def _lost_at_handler(directory: Path, sent: Sequence[Sent]) -> int:
    return len(outcome(sent, _handled(directory), (VICTIM, "s2"), HANDLED).lost)


def _cut_short(victim: Agent) -> int:
    return victim.log().count("cut short")


def _longest(rows: list[Done], *roles: str) -> float:
    """Return the longest time for which a process of these roles was stuck, in seconds."""
    return max((row.noticed for row in rows if row.role in roles and row.noticed < math.inf), default=0.0)


def _judge_faults(report: Report, rows: list[Done], options: Options) -> None:
    for fault in options.faults:
        for role in options.roles:
            found = [row for row in rows if row.role == role and row.fault is fault]
            noticed = max(row.noticed for row in found)
            served = max(row.served for row in found)
            report.add(f"{role} {fault.value}: noticed after, s", noticed)
            bar = options.serving_bar
            report.require(f"{role} {fault.value}: serving again, s later", served, f"< {bar:g}", served < bar)
    report.add("all: serving again after the notice, s (median)", quantile([row.served for row in rows], 0.5))


def _judge_peace(report: Report, watch: Watch, cluster: Cluster, unhealthy: list[str], options: Options) -> None:
    accusations = watch.accusations
    suspects = sum(a.kind == "suspect" for a in accusations)
    if SILENT & set(options.faults):
        report.add("suspect messages on the wire (a frozen process does not answer)", suspects)
    else:
        report.require_none("suspect messages on the wire", suspects)
    if accusations:
        report.add("  accusations", summarize(accusations))
    report.require_none("dead messages on the wire", sum(a.kind == "dead" for a in accusations))
    report.require_none(f"accusations by {VICTIM}", sum(a.sender == VICTIM for a in accusations))
    failed = sum("EventMemberFailed" in line for lines in cluster.failure_lines().values() for line in lines)
    report.require_none("lines about failed members in any log", failed)
    report.require_none("views of a member that is not alive at the end", len(unhealthy))
    if unhealthy:
        report.add("  for example", unhealthy[0][:80])


def _judge_clients(report: Report, client: MemberClient, sent: Sequence[Sent], options: Options) -> None:
    report.add("requests of the client", client.requests)
    report.add("  answered with an error, because the connection ended", client.errors.total())
    report.add("  slowest answer or error, s", client.slowest)
    report.require_none("requests without an answer or an error in time", client.unanswered)
    at_victim = [s for s in sent if s.origin == VICTIM]
    report.add("event requests to the agent with faults", len(at_victim))
    judge = report.add if "rpc" in options.roles else report.require_none
    judge("  failed", sum(bool(s.error) for s in at_victim))
    report.add("  slowest, s", max((s.answered_at - s.sent_at for s in at_victim), default=math.nan))


def _judge_events(
    report: Report,
    cluster: Cluster,
    sent: Sequence[Sent],
    streams: dict[str, Stream],
    follower: EventFollower,
    gap: float,
    directory: Path,
    settled: bool,
) -> None:
    report.require("handler finished in time", "yes" if settled else "no", "yes", settled)
    ours = (VICTIM, "s2")
    peer = Counter(r.payload for r in streams["s2"].records if isinstance(r, UserRecord))
    result = outcome(sent, peer, ours)
    report.add("events at s2: expected", result.expected)
    report.require_none("events at s2: lost", len(result.lost), strict=True)
    report.require_none("events at s2: repeated", len(result.repeated), strict=True)
    result = outcome(sent, follower.payloads, ours)
    by_payload = {s.payload: s for s in sent}
    unexcused = [payload for payload in result.lost if not follower.may_miss(by_payload[payload], gap)]
    report.add(f"events on {VICTIM}'s own stream: expected", result.expected)
    report.add("  connections lost", follower.lost_connections)
    report.add("  missed without a connection", len(result.lost) - len(unexcused))
    report.require_none(f"events on {VICTIM}'s own stream: lost", len(unexcused), strict=True)
    report.require_none(f"events on {VICTIM}'s own stream: repeated", len(result.repeated), strict=True)
    result = outcome(sent, _handled(directory), ours, HANDLED)
    cut_short = _cut_short(cluster[VICTIM])
    report.add(f"events at {VICTIM}'s handler: expected", result.expected)
    report.add("  scripts that were cut short, according to the log", cut_short)
    lost = len(result.lost)
    report.require(f"events at {VICTIM}'s handler: lost", lost, "<= cut short", lost <= cut_short, strict=True)
    report.require_none(f"events at {VICTIM}'s handler: repeated", len(result.repeated), strict=True)


def main() -> int:
    """Run the script with the options of the command line."""
    arguments = parser("Cause every fault in every process of an agent under load.")
    arguments.add_argument("--roles", default="", help=f"some of {','.join((*ROLES, DISCOVERS))}")
    arguments.add_argument("--faults", default="", help=f"some of {','.join(fault.value for fault in Fault)}")
    arguments.add_argument("--rounds", type=int, default=1, help="number of repetitions")
    given = arguments.parse_args()
    options = replace(SHORT if given.short else Options(), rounds=given.rounds)
    if given.roles:
        options = replace(options, roles=tuple(given.roles.split(",")))
    if given.faults:
        options = replace(options, faults=tuple(Fault(name) for name in given.faults.split(",")))
    return run_script(given, lambda place: run(place.launch, place.directory, options, Progress()))


if __name__ == "__main__":
    sys.exit(main())
