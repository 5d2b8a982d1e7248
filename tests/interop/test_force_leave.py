"""Force-leave in clusters of serfmp and the real serf, asked of either."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import pytest

from tests.harness import Agent, Launcher, MemberRecord, NeverHeld, Record, eventually, holds_throughout
from tests.harness.commands import run_command

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
THREE = {"one": "alive", "two": "alive", "three": "alive"}

kinds = pytest.mark.parametrize("asked", ["serfmp", "serf"])


def three(launch: Launcher, asked: str, third: str) -> tuple[Agent, Agent, Agent]:
    """Agents one (of the kind that is asked), two (of the other kind) and three."""
    starts = {"serfmp": launch.serfmp, "serf": launch.serf}
    one = starts[asked]("one")
    two = starts["serf" if asked == "serfmp" else "serfmp"]("two", join=[one])
    last = starts[third]("three", join=[one])
    for agent in (one, two, last):
        agent.wait_statuses(THREE, DEADLINE_S)
    wait_for_one_time(one, two, last)
    return one, two, last


def about_three(kind: str) -> Callable[[Record], bool]:
    return lambda record: isinstance(record, MemberRecord) and record.kind == kind and record.names == {"three"}


def member_time(agent: Agent) -> int:
    return int(agent.client().stats()["serf"]["member_time"])


def wait_for_one_time(*agents: Agent) -> None:
    """Until all have heard of all joins: Serf ignores a leave intent that is as old as its own join."""
    eventually(lambda: len({member_time(agent) for agent in agents}) == 1, DEADLINE_S, "the member clocks agree")


def force_leave(agent: Agent, *words: str) -> None:
    """Run the command of the agent's kind. On a busy machine the real agent can fail to broadcast in time."""

    def succeeds() -> bool:
        done = run_command(agent, "force-leave", *words)
        return (done.returncode, done.stdout) == (0, "")

    eventually(succeeds, DEADLINE_S, f"force-leave {words}")


def force_leave_until(agents: list[Agent], expected: dict[str, str], *words: str) -> None:
    """Force the node to leave until all agents show the expected members: gossip may lose the intent."""

    def is_shown() -> bool:
        force_leave(agents[0], *words)
        with contextlib.suppress(NeverHeld):
            for agent in agents:
                agent.wait_statuses(expected, DEADLINE_S / 3)
            return True
        return False

    eventually(is_shown, 2 * DEADLINE_S, f"{expected} everywhere")


@kinds
@pytest.mark.parametrize("third", ["serfmp", "serf"])
def test_a_living_node_refutes_and_a_failed_one_is_left_then_removed(launch: Launcher, asked: str, third: str) -> None:
    one, two, last = three(launch, asked, third)
    stream = (one if asked == "serfmp" else two).stream("member-failed,member-leave,member-reap")
    before = member_time(last)
    force_leave(one, "three")
    eventually(lambda: member_time(last) >= before + 2, DEADLINE_S, "three has refuted the leave")
    for agent in (one, two, last):
        agent.wait_statuses(THREE, DEADLINE_S)
    last.kill()
    for agent in (one, two):
        agent.wait_statuses({**THREE, "three": "failed"}, DEADLINE_S)
    stream.wait_for(about_three("member-failed"), DEADLINE_S, "member-failed")
    force_leave_until([one, two], {**THREE, "three": "left"}, "three")
    stream.wait_for(about_three("member-leave"), DEADLINE_S, "member-leave")
    for agent in (one, two):
        agent.wait_log("EventMemberLeave (forced): three", DEADLINE_S)
    force_leave_until([one, two], {"one": "alive", "two": "alive"}, "-prune", "three")


@kinds
def test_a_failed_node_can_be_pruned_at_once(launch: Launcher, asked: str) -> None:
    one, two, last = three(launch, asked, "serf")
    stream = (one if asked == "serfmp" else two).stream("member-failed,member-leave,member-reap")
    last.kill()
    for agent in (one, two):
        agent.wait_statuses({**THREE, "three": "failed"}, DEADLINE_S)
    # Events are coalesced: after the failure was published, only the reaping is, as by Serf.
    stream.wait_for(about_three("member-failed"), DEADLINE_S, "member-failed")
    force_leave_until([one, two], {"one": "alive", "two": "alive"}, "-prune", "three")
    stream.wait_for(about_three("member-reap"), DEADLINE_S, "member-reap")
    if asked == "serfmp":
        one.wait_log("[INFO] agent: Force leaving node (prune): three", DEADLINE_S)


def test_prune_of_a_living_node_removes_it_nowhere(launch: Launcher) -> None:
    agents = three(launch, "serfmp", "serf")
    force_leave(agents[0], "-prune", "three")
    for agent in agents:
        agent.wait_statuses(THREE, DEADLINE_S)
    # The real serf prunes a node that is leaving after six seconds.
    holds_throughout(lambda: all(len(agent.statuses()) == 3 for agent in agents), 7.0, "all members keep it")


def test_a_living_node_of_two_refutes(launch: Launcher) -> None:
    one = launch.serfmp("one")
    two = launch.serf("two", join=[one])
    for agent in (one, two):
        agent.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)
    wait_for_one_time(one, two)
    force_leave(one, "two")
    two.wait_log("Refuting an older leave intent", DEADLINE_S)
    one.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)
