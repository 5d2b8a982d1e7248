"""Sums up a cluster in the headline of the overview.

"All is well" needs evidence. It is never the verdict while a member does not answer, the agent's view may be stale, or
the handlers and rollouts have not been collected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec import Struct

from serfmp.text.plurals import counted, first_few

_NAMES_SHOWN: Final = 5


class RolloutNews(NamedTuple):
    """The rollouts and hosts that need attention, in the form of `/overview`."""

    rollouts: Sequence[Mapping[str, Any]] = ()
    """The unfinished rollouts, and those that recently ended with failures."""
    lacking: Sequence[Mapping[str, Any]] = ()
    """The hosts that are not known to have a desired release."""
    in_service: Sequence[str] = ()
    """What `serfmp doctor` says about other failed or aborted releases that are still in service."""
    left_behind: int = 0
    """Number of hosts that were excluded with -skip, and serve another release."""
    absent: Sequence[Mapping[str, Any]] = ()
    """The services that should be running on some hosts, but are not."""


class Facts(Struct, frozen=True):
    """What the agent `node` knows about its cluster."""

    node: str
    doubt: str = ""
    last_known: Sequence[str] = ()
    """The services for which the agent serves the last known instances."""
    outages: Sequence[str] = ()
    failed: int = 0
    silent: int = 0
    """Number of members that count as alive, but did not report on their handlers."""
    serf: int = 0
    """Number of members that run Serf, and so cannot report on their handlers."""
    troubled: int = 0
    """Number of handlers that are not ok."""
    instances: Mapping[str, int] = {}
    """Number of service instances by state."""
    news: RolloutNews = RolloutNews()
    missing: str = ""
    """What has not been collected yet, such as "Rollouts"."""


class Verdict(Struct, frozen=True):
    """A headline. `tone` is good, idle, busy, warn or bad."""

    tone: str
    title: str
    detail: str


def judge(facts: Facts) -> Verdict:
    """Return the verdict. Its title has the gravest kind of problem, and its detail the others."""
    wrong, going = _list_problems(facts)
    others, seen_by = ", ".join([*wrong, *going]), f"As seen by {facts.node}."
    unsure = (
        f"Cannot confirm a passing instance of {_join(facts.last_known)}"
        if facts.last_known
        else "The cluster state is unknown"
    )
    if facts.outages:
        outage = f"{_join(facts.outages)} {'has' if len(facts.outages) == 1 else 'have'} no passing instance"
        return Verdict("bad", f"{outage}. {unsure}" if facts.doubt else outage, others or seen_by)
    if facts.doubt:
        return Verdict("bad" if facts.last_known else "warn", unsure, others or "See serfmp doctor.")
    if wrong:
        return Verdict("bad", ", ".join(wrong), ", ".join(going) or seen_by)
    if facts.missing:
        return Verdict("idle", others or "Asking the members…", f"{facts.missing} have not loaded yet.")
    if going:
        return Verdict("warn" if facts.instances.get("warning") else "busy", others, "Nothing has failed.")
    services = ", and all services are passing" if facts.instances else ""
    unknown = f" The handlers of {counted(facts.serf, 'member')} are unknown." if facts.serf else ""
    return Verdict("good", "All is well", f"No member has failed{services}.{unknown}")


def _list_problems(facts: Facts) -> tuple[list[str], list[str]]:
    """Return phrases for what is wrong, and for what is under way."""
    instances = Counter(facts.instances)
    rollouts = Counter(one["status_text"] for one in facts.news.rollouts)
    hosts = Counter(one["state"] for one in facts.news.lacking)
    outdated = hosts["waiting"] + hosts["running"] + hosts["unknown"] + facts.news.left_behind
    wrong = _phrases(
        (facts.failed, "member", "has failed", "have failed"),
        (facts.silent, "member", "does not answer", "do not answer"),
        (instances["failing"], "service instance", "is failing", "are failing"),
        (rollouts["timed out"], "rollout", "has timed out", "have timed out"),
        (rollouts["stopped"], "rollout", "has stopped", "have stopped"),
        (rollouts["ended"], "rollout", "ended with failures", "ended with failures"),
        (hosts["failed"] + hosts["unable"], "host", "cannot catch up", "cannot catch up"),
        (facts.troubled, "handler", "needs attention", "need attention"),
    )
    going = _phrases(
        (rollouts["running"], "rollout", "is running", "are running"),
        (rollouts["paused"], "rollout", "is paused", "are paused"),
        (outdated, "host", "is out of date", "are out of date"),
        (instances["draining"], "service instance", "is draining", "are draining"),
        (instances["warning"], "service instance", "has a warning", "have a warning"),
    )
    if absent := sorted({one["service"] for one in facts.news.absent}):
        lacking = counted(len({node for one in facts.news.absent for node in one["nodes"]}), "host")
        wrong.append(f"{_join(absent)} {'is' if len(absent) == 1 else 'are'} missing on {lacking}")
    return [*wrong, *facts.news.in_service], going


def _phrases(*kinds: tuple[int, str, str, str]) -> list[str]:
    return [f"{counted(number, noun)} {one if number == 1 else many}" for number, noun, one, many in kinds if number]


def _join(names: Sequence[str]) -> str:
    if 1 < len(names) <= _NAMES_SHOWN:
        return f"{', '.join(names[:-1])} and {names[-1]}"
    return first_few(names, _NAMES_SHOWN)
