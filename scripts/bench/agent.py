"""Measures what an agent costs beside the real serf: start, command line, memory, idle CPU, acks and RPC.

Rounds alternate between the agents; the table has the median and, in brackets, minimum and maximum. The spread of the
start time of a bare interpreter shows how noisy the machine is. Clients and agents share the processors. Counting the
packets of idle agents needs root. In the last part one agent of each kind is in a cluster with many invented members
and gets the same traffic for minutes.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import psutil

from scripts.harness import invented_members, ping_flood, rpc_load
from scripts.harness.command_line import parser, run_script
from scripts.harness.machine_noise import compiled, load
from scripts.harness.report import Progress, Report, spread
from scripts.harness.resources import cpu_time, of_process, tree_pids, wake_ups
from scripts.harness.traffic import Traffic
from tests.harness import Agent, Launcher, RpcClient, Sniffer

CROWDS = (3, 1000, 10000)
CLIENTS = (1, 50)

READY_BAR_S = 0.4
COMMAND_BAR_S = 0.060
"""Maximum seconds of a command beyond those of a bare interpreter."""
PSS_BAR_MB = 60.0
IDLE_BAR_S = 0.5
"""Maximum CPU seconds per minute of an idle agent."""
LOUDER = 1.05
"""Maximum ratio of the packets of idle agents of serfmp and serf."""
RPC_BAR = 3.0
"""Minimum ratio of the rates of serfmp and serf for long lists of members."""

ENDLESS = 1 << 60

PARTS = ("starts", "commands", "idle", "acks", "rpc", "memory")

LOOKS = 5
"""Measurements of memory during the traffic."""

QUIET_S = 10.0
"""Seconds before idle agents are measured, because gossip about joins continues for a while."""

SETTLE_S = 5.0
"""Seconds to settle after the traffic, and after members were added."""


@dataclass(frozen=True, slots=True)
class Options:
    """How often and how long."""

    starts: int = 10
    commands: int = 20
    idle_s: float = 60.0
    rounds: int = 3
    seconds: float = 2.0
    crowds: tuple[int, ...] = CROWDS
    traffic_s: float = 300.0
    parts: tuple[str, ...] = PARTS
    against: Path | None = None
    """Another checkout whose starts, idle agents and acks are measured, too."""


SHORT = Options(starts=3, commands=5, idle_s=10.0, rounds=2, seconds=0.5, crowds=CROWDS[:2], traffic_s=10.0)

Values = dict[str, list[float]]


def alternate(takers: Mapping[str, Callable[[], float]], rounds: int) -> Values:
    """Call each function once per round, each time another one first, and return their results."""
    found: Values = {name: [] for name in takers}
    names = list(takers)
    for number in range(rounds):
        turn = number % len(names)
        for name in names[turn:] + names[:turn]:
            found[name].append(takers[name]())
    return found


def environments(options: Options, env: dict[str, str]) -> dict[str, dict[str, str]]:
    """Return the variables for each kind of agent: this version, the real one, and that of another checkout."""
    kinds = {"serfmp": env, "serf": {}}
    if options.against is not None:
        kinds["earlier"] = {**env, "PYTHONPATH": str(options.against)}
    return kinds


def starter(launch: Launcher, kind: str) -> Callable[..., Agent]:
    """Return the function that starts an agent of a kind."""
    return launch.serf if kind == "serf" else launch.serfmp


def starting(launch: Launcher, kind: str, env: dict[str, str], used: list[float]) -> float:
    """Return the seconds from the start of an agent to its first answer, and add its CPU time to `used`."""
    options = {"wait": False, "profile": "lan", "log_level": "INFO", "env": env}
    began = time.perf_counter()
    agent: Agent = starter(launch, kind)("start", **options)
    while True:
        try:
            with RpcClient(agent.options.rpc):
                took = time.perf_counter() - began
                used.append(cpu_time(tree_pids(agent.pid)))
        except OSError:
            time.sleep(0.001)
        else:
            agent.close()
            return took


def running(words: Sequence[str], env: dict[str, str], used: list[float]) -> float:
    """Return the seconds that a command takes, and add its CPU time to `used`."""
    began = time.perf_counter()
    process = subprocess.Popen(words, stdout=subprocess.DEVNULL, env={**os.environ, **env})
    _, status, usage = os.wait4(process.pid, 0)
    took = time.perf_counter() - began
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        message = f"{words} ended with {process.returncode}"
        raise RuntimeError(message)
    used.append(usage.ru_utime + usage.ru_stime)
    return took


def memory(agent: Agent) -> float:
    """Return the memory (PSS) of all processes of an agent in megabytes."""
    return sum(of_process(pid).pss for pid in tree_pids(agent.pid))


def run(launch: Launcher, options: Options, progress: Progress, env: dict[str, str]) -> Report:
    """Measure all parts."""
    report = Report(f"an agent beside the real one; {psutil.cpu_count()} processors; median (smallest-largest)")
    report.add("load of the machine before", load())
    for kind, variables in environments(options, env).items():
        starting(launch, kind, variables, [])  # fills the cache of bytecode
    parts: dict[str, Callable[[], None]] = {
        "starts": lambda: _starts(launch, options, report, progress, env),
        "commands": lambda: _commands(launch, options, report, progress, env),
        "idle": lambda: _idle(launch, options, report, progress, env),
        "acks": lambda: _acks(launch, options, report, progress, env),
        "rpc": lambda: _rpc(launch, options, report, progress),
        "memory": lambda: _memory(launch, options, report, progress),
    }
    for name in options.parts:
        parts[name]()
    report.add("load of the machine after", load())
    return report


def _starts(launch: Launcher, options: Options, report: Report, progress: Progress, env: dict[str, str]) -> None:
    kinds = environments(options, env)
    used: Values = {kind: [] for kind in kinds}
    takers = {kind: partial(starting, launch, kind, kinds[kind], used[kind]) for kind in kinds}
    found = alternate(takers, options.starts)
    progress.log("starts were timed")
    ready = statistics.median(found["serfmp"])
    report.require("ready, s: serfmp", spread(found["serfmp"]), f"<= {READY_BAR_S:g}", ready <= READY_BAR_S)
    for kind in list(kinds)[1:]:
        report.add(f"ready, s: {kind}", spread(found[kind]))
    if "earlier" in kinds:
        report.add("  serfmp over earlier", ready / statistics.median(found["earlier"]))
    for kind, values in used.items():
        report.add(f"  CPU time until ready, s: {kind}", spread(values))


def _commands(launch: Launcher, options: Options, report: Report, progress: Progress, env: dict[str, str]) -> None:
    agent = launch.serfmp("asked", profile="lan", log_level="INFO")
    address = f"-rpc-addr={agent.options.rpc}"
    takers = {
        "bare": [sys.executable, "-c", ""],
        "serfmp": [sys.executable, "-m", "serfmp", "members", address],
        "serf": ["serf", "members", address],
    }
    used: Values = {name: [] for name in takers}
    running(takers["serfmp"], env, [])
    found = alternate(
        {name: partial(running, words, env, used[name]) for name, words in takers.items()},
        options.commands,
    )
    agent.close()
    progress.log("commands were timed")
    report.add("noise: a bare interpreter, ms", spread(found["bare"], 1000))
    more = statistics.median(found["serfmp"]) - statistics.median(found["bare"])
    report.add("members command, ms: serfmp", spread(found["serfmp"], 1000))
    report.require(
        "  beyond a bare interpreter, ms", more * 1000, f"<= {COMMAND_BAR_S * 1000:g}", more <= COMMAND_BAR_S
    )
    for name, values in used.items():
        report.add(f"  CPU time, ms: {name}", spread(values, 1000))
    report.add("members command, ms: serf", spread(found["serf"], 1000))


def _idle(launch: Launcher, options: Options, report: Report, progress: Progress, env: dict[str, str]) -> None:
    """Measure clusters of three agents at the same time: of this version, of another checkout, and of the real one."""
    kinds = environments(options, env)
    clusters: dict[str, list[Agent]] = {kind: [] for kind in kinds}
    for kind, agents in clusters.items():
        begin = starter(launch, kind)
        for number in range(3):
            agents.append(begin(f"{kind}-{number}", profile="lan", log_level="INFO", env=kinds[kind], join=agents[:1]))
    for agents in clusters.values():
        for agent in agents:
            agent.wait_statuses({other.node: "alive" for other in agents}, 60)
    time.sleep(QUIET_S)
    pids = {kind: [pid for agent in agents for pid in tree_pids(agent.pid)] for kind, agents in clusters.items()}
    binds = [agent.bind for agents in clusters.values() for agent in agents]
    with Sniffer({bind.port for bind in binds}, hosts=[bind.host for bind in binds]) as sniffer:
        before = {kind: (cpu_time(found), wake_ups(found)) for kind, found in pids.items()}
        time.sleep(options.idle_s)
        after = {kind: (cpu_time(found), wake_ups(found)) for kind, found in pids.items()}
        packets = sniffer.packets
    progress.log(f"idle clusters of three agents were watched for {options.idle_s:g} s")
    sent: dict[str, float] = {}
    for kind, agents in clusters.items():
        used, woken = ((new - old) / len(agents) for new, old in zip(after[kind], before[kind], strict=True))
        pss = [memory(agent) for agent in agents]
        sources = {agent.bind for agent in agents}
        sent[kind] = sum(packet.source in sources for packet in packets) / options.idle_s / len(agents)
        label, bars = f"an idle agent of three: {kind}", kind == "serfmp"
        met = statistics.median(pss) <= PSS_BAR_MB or not bars
        report.require(f"{label}: memory (PSS), MB", spread(pss), f"<= {PSS_BAR_MB:g}" if bars else "", met)
        minute = used * 60 / options.idle_s
        met = minute <= IDLE_BAR_S or not bars
        report.require(f"{label}: CPU seconds per minute", minute, f"<= {IDLE_BAR_S:g}" if bars else "", met)
        report.add(f"{label}: wake-ups a second", woken / options.idle_s)
        report.add(f"{label}: packets sent a second", sent[kind])
        for agent in agents:
            agent.close()
    ratio = sent["serfmp"] / sent["serf"]
    report.require("  packets, serfmp over serf", ratio, f"<= {LOUDER:g}", ratio <= LOUDER)


def _acks(launch: Launcher, options: Options, report: Report, progress: Progress, env: dict[str, str]) -> None:
    agents = {
        kind: starter(launch, kind)(f"acks-{kind}", profile="lan", log_level="INFO", env=variables)
        for kind, variables in environments(options, env).items()
    }

    def rate(agent: Agent, outstanding: int) -> float:
        return ping_flood.run(
            agent.bind, agent.node, outstanding=outstanding, seconds=options.seconds, acks=ENDLESS, pid=agent.pid
        ).rate

    def seconds(agent: Agent) -> float:
        return 1 / rate(agent, 1)

    many = alternate({kind: partial(rate, agent, 64) for kind, agent in agents.items()}, options.rounds)
    one = alternate({kind: partial(seconds, agent) for kind, agent in agents.items()}, options.rounds)
    for agent in agents.values():
        agent.close()
    progress.log("acks were counted")
    for kind in agents:
        report.add(f"acks a second, 64 outstanding pings: {kind}", spread(many[kind]))
    for kind in agents:
        report.add(f"a ping and its ack, one at a time, µs: {kind}", spread(one[kind], 1e6))


def _rpc(launch: Launcher, options: Options, report: Report, progress: Progress) -> None:
    agents = {
        kind: getattr(launch, kind)(f"rpc-{kind}", profile="lan", log_level="INFO") for kind in ("serfmp", "serf")
    }

    def rates(command: str, clients: int) -> Values:
        def rate(agent: Agent) -> float:
            rpc = agent.options.rpc
            return rpc_load.run(rpc.host, rpc.port, command, clients=clients, seconds=options.seconds).rate

        return alternate({kind: partial(rate, agent) for kind, agent in agents.items()}, options.rounds)

    for count in options.crowds:
        for agent in agents.values():
            invented_members.fill(agent, count)
        progress.log(f"{count} members are known")
        for clients in CLIENTS:
            _add_rates(
                report, f"RPC members of {count}, {clients} clients", rates("members", clients), bar=count >= 1000
            )
            progress.log(f"members of {count} were asked by {clients}")
    for command in ("stats", "event"):
        for clients in CLIENTS:
            _add_rates(report, f"RPC {command}, {clients} clients", rates(command, clients), bar=False)
    progress.log("stats and events were asked for")
    for kind, agent in agents.items():
        report.add(f"memory after all these requests (PSS), MB: {kind}", memory(agent))
        agent.close()


def _memory(launch: Launcher, options: Options, report: Report, progress: Progress) -> None:
    """Measure memory during and after traffic, with both agents in one cluster with invented members."""
    count = options.crowds[-1]
    agents: dict[str, Agent] = {}
    for kind in ("serfmp", "serf"):
        agents[kind] = getattr(launch, kind)(f"memory-{kind}", profile="lan", log_level="INFO")
        invented_members.fill(agents[kind], count)
    time.sleep(SETTLE_S)
    found: Values = {kind: [memory(agent)] for kind, agent in agents.items()}
    progress.log(f"{count} members are known to both")
    agents["serf"].join(agents["serfmp"])
    with Traffic(list(agents.values()), count) as traffic:
        traffic.start()
        for look in range(LOOKS):
            time.sleep(options.traffic_s / LOOKS)
            for kind, agent in agents.items():
                found[kind].append(memory(agent))
            sizes = ", ".join(f"{kind} {values[-1]:.1f} MB" for kind, values in found.items())
            progress.log(f"{(look + 1) * options.traffic_s / LOOKS:g} s of traffic: {sizes}")
    time.sleep(SETTLE_S)
    for kind, values in found.items():
        what = f"memory with {count} members (PSS), MB: {kind}"
        report.add(what, values[0])
        for look, value in enumerate(values[1:], 1):
            report.add(f"  with traffic, after {look * options.traffic_s / LOOKS:g} s", value)
        report.add(f"  {SETTLE_S:g} s after the traffic", memory(agents[kind]))
        for role, pids in agents[kind].pids_by_role().items():
            if kind == "serfmp":
                report.add(f"    of which {role}", sum(of_process(pid).pss for pid in pids))
    for what, times in sorted(traffic.done.items()):
        report.add(f"  traffic: {what}", times)
    others = [text for kind, text in traffic.errors if kind == "serf"]
    ours = [text for kind, text in traffic.errors if kind != "serf"]
    report.require_none("  traffic: errors of clients of serfmp", len(ours))
    for text in ours[:3]:
        report.add("    for example", text[:80])
    report.add("  traffic: errors of clients of serf", len(others))
    for text in others[:1]:
        report.add("    for example", text[:80])
    for agent in agents.values():
        agent.close()


def _add_rates(report: Report, what: str, found: Values, *, bar: bool) -> None:
    for kind, values in found.items():
        report.add(f"{what}, a second: {kind}", spread(values))
    factor = statistics.median(found["serfmp"]) / statistics.median(found["serf"])
    if bar:
        report.require("  times the real one", factor, f">= {RPC_BAR:g}", factor >= RPC_BAR)
    else:
        report.add("  times the real one", factor)


def main() -> int:
    """Run the script with the options of the command line."""
    arguments = parser("Measure what agents of serfmp and serf cost.")
    arguments.add_argument("--rounds", type=int, default=None, help="rounds of acks and RPC (3; short: 2)")
    arguments.add_argument("--seconds", type=float, default=None, help="seconds of such a round (2; short: 0.5)")
    arguments.add_argument("--minutes", type=float, default=None, help="minutes of traffic (5; short: 10 s)")
    arguments.add_argument("--only", choices=PARTS, nargs="+", default=None, help="measure only these parts")
    arguments.add_argument("--against", type=Path, default=None, help="another checkout for starts, idle and acks")
    given = arguments.parse_args()
    options = SHORT if given.short else Options()
    options = replace(options, rounds=given.rounds or options.rounds, seconds=given.seconds or options.seconds)
    traffic_s = options.traffic_s if given.minutes is None else 60 * given.minutes
    against = given.against and given.against.resolve()
    options = replace(options, parts=tuple(given.only or options.parts), traffic_s=traffic_s, against=against)
    return run_script(given, lambda place: run(place.launch, options, Progress(), compiled(place.directory)))


if __name__ == "__main__":
    sys.exit(main())
