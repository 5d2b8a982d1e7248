"""Carries out ordinary operations with real agents in network namespaces: serfmp, Serf, and a cluster of both.

The kinds run at the same time, each with hosts of its own. *False failures* are members that a log reports as failed
although their agent ran all the time. *Seconds* last from the end of the operation until all running agents show the
right statuses. Bars: serfmp has no more false failures than Serf, and its median is at most `NOISE_S` above Serf's.
The simulator has the whole catalogue (`python -m serfmp.sim -operations`). Needs root, ip and iptables.
"""

from __future__ import annotations

import math
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from scripts.harness.command_line import parser, run_script
from scripts.harness.mixed_cluster import Workplace
from scripts.harness.report import Progress, Report, spread
from scripts.harness.routed_hosts import RoutedHost, become_router
from tests.harness import Agent
from tests.harness.addresses import Endpoint
from tests.harness.agents import AgentOptions, start_serf, start_serfmp

KINDS = ("serf", "serfmp", "mixed")
LONGEST_S = 120.0
"""Seconds after which views count as wrong for good."""
WATCHED_S = 5.0
"""Seconds for which views must stay right."""
POLL_S = 0.2
NOISE_S = 1.0
RESET = "-p tcp -j REJECT --reject-with tcp-reset"


class Site:
    """A formed cluster of one kind. Members have numbers, and names in the order of their numbers."""

    def __init__(self, stack: ExitStack, directory: Path, kind: str, size: int) -> None:
        self._stack, self._directory, self._kind = stack, directory, kind
        self.names = [f"zone-{'ab'[2 * number >= size]}-{number:02}" for number in range(size)]
        self.hosts = [RoutedHost(stack) for _ in self.names]
        self.agents: dict[int, Agent] = {}
        self.excused: set[str] = set()
        """Members that may be reported as failed."""
        self._started: list[Agent] = []
        for number in range(size):
            self.start(number, joins=number > 0).wait_ready()
        if self.time_until_right() == math.inf:
            message = f"a cluster of {size} agents ({kind}) did not form"
            raise RuntimeError(message)

    def start(self, number: int, joins: bool) -> Agent:
        """Start an agent with its snapshot."""
        name, host = self.names[number], self.hosts[number]
        options = AgentOptions(
            name,
            Endpoint(host.address, 7946),
            Endpoint(host.address, 7373),
            self._directory / f"{len(self._started)}-{name}",
            join=[self.hosts[0].address] if joins else [],
            profile="lan",
            log_level="INFO",
            extra=[f"-snapshot={self._directory / name}.snapshot"],
            prefix=host.namespace.prefix,
        )
        is_ours = self._kind == "serfmp" or (self._kind == "mixed" and (len(self.names) - number) % 2 == 1)
        agent = self.agents[number] = self._stack.enter_context((start_serfmp if is_ours else start_serf)(options))
        self._started.append(agent)
        return agent

    def stop(self, number: int) -> Agent:
        """Return an agent that the caller will end."""
        self.excused.add(self.names[number])
        return self.agents.pop(number)

    def relocate(self, number: int) -> None:
        """Replace the host of a member."""
        self.hosts[number].lose()
        self.hosts[number] = RoutedHost(self._stack)

    def time_until_right(self) -> float:
        """Return the seconds until all show the running agents as alive and no others, and go on doing so."""
        running = {self.names[number] for number in self.agents}

        def is_right(agent: Agent) -> bool:
            statuses = agent.statuses()
            return {name for name in statuses if statuses[name] == "alive"} == running

        begun, right_since = time.monotonic(), math.inf
        while (now := time.monotonic()) < min(begun + LONGEST_S, right_since + WATCHED_S):
            right_since = min(right_since, now) if all(map(is_right, self.agents.values())) else math.inf
            time.sleep(POLL_S)
        return right_since - begun

    def count_false_failures(self) -> int:
        """Return the number of members that were reported as failed without an excuse."""
        failed = {name for agent in self._started for name in re.findall(r"EventMemberFailed: (\S+)", agent.log())}
        return len(failed - self.excused)


def restart_in_order(site: Site) -> None:
    """Stop all agents 3 s apart, then start them in the same order, with nothing but their snapshots."""
    site.agents[0].event("flush")  # Serf writes the last lines of its snapshot only with the next one
    time.sleep(2)
    numbers = list(site.agents)
    for number in numbers:
        site.stop(number).signal(signal.SIGTERM)
        time.sleep(3)
    for number in numbers:
        time.sleep(3)
        site.start(number, joins=False).wait_ready()


def reject_sender(site: Site) -> None:
    """Let all hosts reject the packets of the last one for 4 s."""
    *others, last = site.hosts
    site.excused.add(site.names[-1])
    for host in others:
        host.filter(f"-s {last.address} -j REJECT")
    time.sleep(4)
    for host in others:
        host.filter()


def pause_behind_resets(site: Site) -> None:
    """Stop an agent for 3 s whose firewall resets all connections."""
    site.hosts[-1].filter(RESET)
    agent = site.agents[len(site.hosts) - 1]
    agent.pause_tree()
    time.sleep(3)
    agent.resume_tree()


def reject_briefly(site: Site) -> None:
    """Let a host reject everything for 2.5 s."""
    site.hosts[-1].filter("-j REJECT")
    time.sleep(2.5)
    site.hosts[-1].filter()


def look_like_a_crash(site: Site) -> None:
    """Let a host reject UDP and reset TCP for 10 s."""
    site.excused.add(site.names[-1])
    site.hosts[-1].filter(RESET, "-j REJECT")
    time.sleep(10)
    site.hosts[-1].filter()


def return_elsewhere(site: Site) -> None:
    """Let three members leave, and return together at new addresses."""
    numbers = list(site.agents)[-3:]
    agents = [site.agents.pop(number) for number in numbers]
    for agent in agents:
        agent.signal(signal.SIGINT)
    for number, agent in zip(numbers, agents, strict=True):
        agent.wait_exit(LONGEST_S)
        site.relocate(number)
    for agent in [site.start(number, joins=True) for number in numbers]:
        agent.wait_ready()


def lose(count: int) -> Callable[[Site], None]:
    """Return the operation that loses the first hosts."""

    def operation(site: Site) -> None:
        for host in site.hosts[:count]:
            host.lose()
        for agent in [site.stop(number) for number in range(count)]:
            agent.signal(signal.SIGKILL)

    return operation


OPERATIONS: dict[str, tuple[int, Callable[[Site], None]]] = {
    "restart-in-order": (6, restart_in_order),
    "rejected-sender": (5, reject_sender),
    "pause-behind-resets": (5, pause_behind_resets),
    "brief-reject": (5, reject_briefly),
    "firewall-like-a-crash": (5, look_like_a_crash),
    "zone-lost": (48, lose(24)),
    "return-elsewhere": (8, return_elsewhere),
    "three-of-four-lost": (4, lose(3)),
}
"""Size of the cluster and operation, by name."""


def measure(name: str, kind: str, directory: Path) -> tuple[int, float]:
    """Carry out an operation once. Return false failures and seconds."""
    size, operation = OPERATIONS[name]
    directory.mkdir()
    with ExitStack() as stack:
        site = Site(stack, directory, kind, size)
        operation(site)
        seconds = site.time_until_right()
        return site.count_false_failures(), seconds


def run(place: Workplace, names: Sequence[str], rounds: int, progress: Progress) -> Report:
    """Measure these operations with all kinds."""
    report = Report(f"Ordinary operations with real agents, {rounds} rounds; seconds: median (smallest-largest)")
    for name in names:
        results: dict[str, list[tuple[int, float]]] = {kind: [] for kind in KINDS}
        for number in range(rounds):
            progress.log(f"{name}, round {number + 1}")
            with ThreadPoolExecutor() as pool:
                tasks = [
                    pool.submit(measure, name, kind, place.directory / f"{name}-{kind}-{number}") for kind in KINDS
                ]
            for kind, task in zip(KINDS, tasks, strict=True):
                results[kind].append(task.result())
        failures = {kind: sum(count for count, _ in results[kind]) for kind in KINDS}
        seconds = {kind: [duration for _, duration in results[kind]] for kind in KINDS}
        for kind in KINDS:
            figures = (
                ("false failures", failures[kind], failures[kind], failures["serf"]),
                ("seconds", spread(seconds[kind]), median(seconds[kind]), median(seconds["serf"]) + NOISE_S),
            )
            for what, shown, value, bar in figures:
                is_judged = kind == "serfmp"
                text = f"<= {bar:.3g}" if is_judged else ""
                report.require(f"{name}: {kind}: {what}", shown, text, value <= bar or not is_judged)
    return report


def main() -> int:
    """Run the script with the options of the command line."""
    arguments = parser("Carry out ordinary operations with real agents of serfmp and Serf.")
    arguments.add_argument("--only", nargs="+", choices=list(OPERATIONS), help="run only these operations")
    arguments.add_argument("--rounds", type=int, default=3, help="runs of each operation")
    given = arguments.parse_args()
    names = given.only or (["brief-reject"] if given.short else list(OPERATIONS))
    become_router()
    return run_script(given, lambda place: run(place, names, 1 if given.short else given.rounds, Progress()))


if __name__ == "__main__":
    sys.exit(main())
