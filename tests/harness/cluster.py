"""Starts a cluster of both kinds of agents, and finds out what the agents of a cluster think of each other."""

import re
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from tests.harness.agents import Agent
from tests.harness.launcher import Launcher
from tests.harness.load import FAILURES
from tests.harness.waiting import eventually

DEADLINE_S: Final = 90.0
"""Maximum seconds until all agents show a change. The longest suspicion among 25 members is 34 s."""

POLL_S: Final = 0.05


def start_mixed(launch: Launcher, **options: Any) -> list[Agent]:
    """Start s1 and s2 of serfmp, and r1 and r2 of Serf, with the profile lan. `options` are those of s1."""
    agents = [launch.serfmp("s1", profile="lan", log_level="INFO", **options)]
    for name, start in (("s2", launch.serfmp), ("r1", launch.serf), ("r2", launch.serf)):
        agents.append(start(name, join=agents[:1], profile="lan", log_level="INFO"))
    wait_alive(agents)
    return agents


def times_until(agents: Collection[Agent], holds: Callable[[dict[str, str]], bool], what: str) -> list[float]:
    """Wait until the statuses that each agent shows fulfill a condition. Return the monotonic time for each agent."""

    def wait(agent: Agent) -> float:
        eventually(
            lambda: holds(agent.statuses()), DEADLINE_S, f"{agent!r}: {what}", ignoring=FAILURES, interval_s=POLL_S
        )
        return time.monotonic()

    with ThreadPoolExecutor(len(agents)) as pool:
        return list(pool.map(wait, agents))


def wait_status(agents: Collection[Agent], node: str, status: str) -> list[float]:
    """Wait until all agents show a node in a state. Return the monotonic time for each agent."""
    return times_until(agents, lambda statuses: statuses.get(node) == status, f"{node} is {status}")


def wait_alive(agents: Collection[Agent]) -> list[float]:
    """Wait until all agents show each other as alive. Return the monotonic time for each agent."""
    alive = {(agent.node, "alive") for agent in agents}
    return times_until(agents, lambda statuses: alive <= statuses.items(), "all are alive")


def find_unhealthy(agents: Sequence[Agent]) -> list[str]:
    """Return each case in which one of the agents does not show another one as alive."""
    views = {agent.node: agent.statuses() for agent in agents}
    pairs = [(name, node, statuses.get(node)) for name, statuses in views.items() for node in views]
    return [f"{name} shows {node} as {status}" for name, node, status in pairs if status != "alive"]


def find_failed(*agents: Agent) -> list[str]:
    """Return the members that these agents have logged as failed, once for each line."""
    return [node for agent in agents for node in re.findall(r"EventMemberFailed: (\S+)", agent.log())]


def find_blame(agent: Agent) -> list[str]:
    """Return the lines in which an agent has logged a failed probe or a failed member."""
    return re.findall(r".*(?:EventMemberFailed| has failed, no acks received|Marking ).*", agent.log())
