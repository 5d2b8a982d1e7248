"""The rules of doubt, without a cluster."""

import random

import pytest

from serfmp.model.members import Member, MemberStatus
from serfmp.model.stale_view import (
    EXPIRED_AT_ONCE,
    GRACE,
    NEW_TIME,
    Availability,
    Completeness,
    Facts,
    LossTracker,
    LostMember,
    Statement,
    StoreStaleness,
    describe_refusal,
    describe_unsynchronized,
    judge,
    judge_values,
)
from serfmp.model.staleness import Staleness
from serfmp.model.stats import AgentStats

TIMEOUT = 600.0


def lost(name, at=0.0, is_fresh=False):
    return LostMember(Member(name, bytes(4), 1, {}, MemberStatus.ALIVE, (1, 5, 2, 2, 5, 4)), at, is_fresh)


def peak_without(*names, alive):
    losses = LossTracker(TIMEOUT, lambda _name: None)
    for name in names:
        losses.note_loss(lost(name))
    follow(losses, 0.0, alive)
    return losses


def follow(losses, now, alive, is_answered=True):
    losses.follow_minority(now, alive, is_answered=is_answered, is_joining=False)
    return doubt(losses, now)


def doubt(losses, now, **changes):
    facts = {"uptime": 1e6, "has_exchanged": True, "awaits_seeds": False, "had_cluster": False, "has_last_known": False}
    return judge(now, Facts(**facts | changes), losses).staleness


@pytest.mark.parametrize(
    ("uptime", "facts", "expected"),
    [
        (NEW_TIME - 1, {}, Staleness.NEW),
        (NEW_TIME, {}, Staleness.NONE),
        (NEW_TIME - 1, {"had_cluster": True}, Staleness.JOINING),
        (NEW_TIME, {"had_cluster": True}, Staleness.NONE),
        (1e6, {"awaits_seeds": True}, Staleness.JOINING),
        (0.1, {"has_exchanged": True, "lacking_records": 1}, Staleness.FETCHING),
        (0.1, {"has_exchanged": True, "had_cluster": True}, Staleness.NONE),
    ],
)
def test_an_agent_is_new_until_its_first_exchange(uptime, facts, expected):
    assert doubt(peak_without(alive=1), 0.0, **{"uptime": uptime, "has_exchanged": False} | facts) is expected


@pytest.mark.parametrize(("failed", "alive", "is_current"), [(0, 1, True), (1, 1, False), (1, 2, True), (2, 2, False)])
def test_half_of_the_peak_is_a_minority(failed, alive, is_current):
    assert (doubt(peak_without(*"abc"[:failed], alive=alive), 0.0) is Staleness.NONE) == is_current


def test_an_agent_that_no_member_answers_is_a_minority_from_its_first_loss():
    assert follow(peak_without("a", alive=9), 0.0, 9, is_answered=False) is Staleness.PARTITIONED


def test_a_minority_ends_after_a_grace_if_members_return():
    losses = peak_without("a", "b", alive=1)
    losses.fill_place("a")
    assert (follow(losses, 10.0, 2), follow(losses, 9.9 + GRACE, 2)) == (Staleness.PARTITIONED, Staleness.PARTITIONED)
    assert follow(losses, 10.0 + GRACE, 2) is Staleness.NONE


def test_a_minority_ends_at_once_if_members_are_removed_or_too_old():
    removed, old = peak_without("a", "b", alive=2), peak_without("a", "b", alive=2)
    removed.fill_place("a")
    old.expire(TIMEOUT - 1, started=0.0)
    assert (follow(removed, 1.0, 2), follow(old, TIMEOUT - 1, 2)) == (Staleness.NONE, Staleness.PARTITIONED)
    old.expire(TIMEOUT, started=0.0)
    assert follow(old, TIMEOUT, 2) is Staleness.NONE


@pytest.mark.parametrize("seed", range(2))
def test_the_peak_is_the_highest_number_of_members_that_were_alive_together(seed):
    rng, losses, alive, highest = random.Random(seed), peak_without(alive=1), ["own"], 1
    for number in range(500):
        step = rng.choice(["join", "fail", "fail", "return"])
        if step == "fail" and len(alive) > 1:
            losses.note_loss(lost(alive.pop(rng.randrange(1, len(alive)))))
        else:
            alive.append(rng.choice(list(losses.lost)) if step == "return" and losses.lost else f"n{number}")
            losses.fill_place(alive[-1])
        highest = max(highest, len(alive))
        assert len(alive) + losses.shortfall == highest


@pytest.mark.parametrize(
    ("completeness", "has_stored", "living", "failed", "is_current"),
    [
        (Completeness(), False, 0, 0, True),
        (Completeness(), True, 1, 0, False),
        (Completeness(), True, 0, 1, False),
        (Completeness(Staleness.NEW), False, 0, 0, False),
        (Completeness(Staleness.NEW), True, 0, 0, True),
        (Completeness(Staleness.JOINING, "no join"), True, 0, 0, False),
    ],
)
def test_values_need_a_comparison_unless_no_member_can_have_others(
    completeness, has_stored, living, failed, is_current
):
    assert (
        not judge_values(completeness, is_partial=not has_stored, living_peers=living, failed_peers=failed)
    ) == is_current


@pytest.mark.parametrize(("lost", "alive", "is_outnumbered"), [("a", 1, False), ("ab", 2, False), ("ab", 1, True)])
def test_only_less_than_half_is_outnumbered_and_stays_so_during_the_grace(lost, alive, is_outnumbered):
    losses = peak_without(*lost, alive=alive)
    assert (follow(losses, 0.0, alive), losses.is_outnumbered) == (Staleness.PARTITIONED, is_outnumbered)
    if lost[1:]:
        losses.fill_place("a")
        assert (follow(losses, 1.0, alive + 1), losses.is_outnumbered) == (Staleness.PARTITIONED, is_outnumbered)


@pytest.mark.parametrize(
    ("stats", "expected"),
    [
        ({"doubt_kind": "none"}, Staleness.NONE),
        ({"doubt_kind": "new"}, Staleness.NEW),
        ({"members": "1"}, Staleness.NONE),
    ],
)
def test_commands_read_the_published_doubt_and_serf_has_none(stats, expected):
    assert AgentStats({"serf": stats}).staleness is expected


def test_the_advice_after_a_loss_of_members_is_not_force():
    advice = describe_refusal(Staleness.PARTITIONED, "it may be cut off")
    assert (advice.endswith("serfmp force-leave -failed"), " -force" in advice) == (True, False)


@pytest.mark.parametrize("doubt", Staleness)
def test_only_a_sure_agent_denies_any_name_and_a_new_one_those_that_it_knows(doubt):
    allows = Completeness(doubt).allows
    assert allows(Statement.NO_INSTANCE) == all(map(allows, Statement)) == (doubt is Staleness.NONE)
    assert allows(Statement.NONE_USABLE) == (doubt in {Staleness.NONE, Staleness.NEW})


@pytest.mark.parametrize(
    "statement", [statement for statement in Statement if statement.name.startswith(("HANDLER", "TEMPLATE"))]
)
@pytest.mark.parametrize("is_outnumbered", [False, True])
def test_a_minority_tells_handlers_of_an_outage_only_if_it_is_exactly_half(statement, is_outnumbered):
    assert (
        Completeness(Staleness.PARTITIONED, has_last_known=True, is_outnumbered=is_outnumbered).allows(statement)
        != is_outnumbered
    )


@pytest.mark.parametrize(
    ("completeness", "one_service", "all_services"),
    [
        (Completeness(), "current current current current", "current current"),
        (Completeness(Staleness.NEW), "current current current unknown", "current current"),
        (Completeness(Staleness.JOINING), "last-known unknown unknown unknown", "unknown unknown"),
        (
            Completeness(Staleness.MISSING, has_last_known=True),
            "last-known unknown unknown unknown",
            "last-known unknown",
        ),
        (Completeness(Staleness.PARTITIONED), "last-known unknown unknown unknown", "last-known unknown"),
        (
            Completeness(Staleness.PARTITIONED, has_last_known=True),
            "last-known unknown last-known last-known",
            "last-known " * 2,
        ),
    ],
)
def test_the_verdict_depends_on_the_view_and_on_the_best_instance(completeness, one_service, all_services):
    assert [completeness.rate(kind) for kind in Availability] == one_service.split()
    assert [completeness.rate_all(kind) for kind in (Availability.USABLE, Availability.ABSENT)] == all_services.split()


@pytest.mark.parametrize(
    ("uptime", "awaits_seeds", "is_ready"), [(1, False, False), (NEW_TIME, False, True), (NEW_TIME, True, False)]
)
def test_a_first_host_whose_cluster_is_down_becomes_ready(uptime, awaits_seeds, is_ready):
    facts = Facts(uptime, has_exchanged=False, awaits_seeds=awaits_seeds, had_cluster=True, has_last_known=False)
    completeness = judge(0.0, facts, LossTracker(600.0, [].append, stale_until=600.0))
    assert (completeness.staleness, not describe_unsynchronized(completeness, StoreStaleness())) == (
        Staleness.JOINING,
        is_ready,
    )


def test_many_lost_members_age_in_steps():
    losses = LossTracker(TIMEOUT, lambda _name: None)
    for number in range(EXPIRED_AT_ONCE + 1):
        losses.note_loss(lost(str(number), is_fresh=True))
    for now, remaining in (GRACE, losses.fresh), (TIMEOUT, losses.lost):
        assert losses.expire(now, started=0.0)
        assert len(remaining) == 1
        assert not losses.expire(now, started=0.0)
        assert not remaining
