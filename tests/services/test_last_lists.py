"""How sure an agent is, and for how long it remembers lost members."""

import pytest

from serfmp.model.outlook import Doubt, Remembered
from serfmp.services.last_lists import FRESH_TIME, NEW_TIME, SETTLE_TIME, LastLists
from tests.model.samples import member

TIMEOUT = 100.0


@pytest.fixture
def lists():
    return LastLists(0.0, TIMEOUT, lambda _name, _row: None)


def remembered_at(lists, now):
    lists.expire(now, is_alone=False)
    return list(lists.rows)


def judge(lists, now, **facts):
    return lists.judge(now, **{"is_joining": False, "has_joined": True, "is_alone": False, "unmet_seeds": ()} | facts)


def test_a_lost_member_is_remembered_until_the_timeout(lists):
    lists.note_loss(member("a"), 10.0)
    assert (remembered_at(lists, 9 + TIMEOUT), judge(lists, 9 + TIMEOUT).doubt) == (["a"], Doubt.CUT_OFF)
    assert (remembered_at(lists, 10 + TIMEOUT), judge(lists, 10 + TIMEOUT).doubt) == ([], Doubt.NONE)


def test_lost_members_are_forgotten_soon_after_the_first_contact(lists):
    lists.note_loss(member("a"), 10.0)
    lists.note_contact(20.0)
    lists.note_contact(21.0)
    assert [remembered_at(lists, now + SETTLE_TIME) for now in (19.9, 20)] == [["a"], []]


def test_a_contact_before_a_loss_does_not_end_it(lists):
    lists.note_contact(5.0)
    lists.note_loss(member("a"), 10.0)
    assert remembered_at(lists, 50.0) == ["a"]


def test_members_from_before_a_restart_are_fresh_at_first_and_missing_until_they_are_known(lists):
    lists.restore([Remembered(member("a"), 0.0, is_fresh=True)], ["a"], stored_until=TIMEOUT)
    assert not judge(lists, 1.0).knows_members
    lists.expire(FRESH_TIME, is_alone=False)
    assert (lists.rows["a"].is_fresh, judge(lists, FRESH_TIME).doubt) == (False, Doubt.MISSING)
    lists.forget("a")
    assert (lists.rows, judge(lists, FRESH_TIME).doubt) == ({}, Doubt.NONE)


@pytest.mark.parametrize(
    ("now", "facts", "doubt"),
    [
        (NEW_TIME - 1, {"has_joined": False}, Doubt.NEW),
        (NEW_TIME, {"has_joined": False}, Doubt.NONE),
        (TIMEOUT, {"is_joining": True}, Doubt.JOINING),
        (TIMEOUT - 1, {"unmet_seeds": ["seed"]}, Doubt.MISSING),
        (TIMEOUT, {"unmet_seeds": ["seed"]}, Doubt.NONE),
    ],
)
def test_only_the_doubt_of_a_failed_join_has_no_end(lists, now, facts, doubt):
    assert judge(lists, now, **facts).doubt is doubt
