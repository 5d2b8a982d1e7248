"""Which changes the timeline notes, and its limits."""

import itertools
from collections import Counter

import pytest

from serfmp.discovery.web_ui.timeline import (
    AGE_LIMIT,
    CATCH_UP_TIME,
    CHANGES_LIMIT,
    DETAIL_LENGTH,
    EVENTS_LIMIT,
    GAP_TIME,
    TAG_CHANGES_LIMIT,
    Timeline,
)
from serfmp.model.members import Member, MemberStatus
from tests.discovery.catalogs import make_member, offer

WEB = {"svc.web": "80"}


def member(status, tags=WEB, name="a"):
    return Member(name, b"\x7f\0\0\1", 1, tags, MemberStatus[status.upper()], (1, 5, 2, 2, 5, 5))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (None, member("alive"), ["join"]),
        (None, member("failed"), []),
        (member("failed"), member("alive"), ["join"]),
        (member("alive"), member("failed"), ["failed"]),
        (member("alive"), member("leaving"), []),
        (member("leaving"), member("left"), ["leave"]),
        (member("failed"), member("failed", {}), []),
        (member("alive"), member("alive", WEB | {"role": "db"}), ["tags"]),
        (member("failed"), member("alive", {"svc.web": "80:down"}), ["join", "service web failing"]),
        (None, member("alive", {"svc.web": "80:down"}), ["join", "service web failing"]),
        (member("alive"), member("alive", {"svc.web": "80:down"}), ["service web failing"]),
        (member("alive"), member("alive", {"svc.web": "80:down", "drain": "1"}), ["service web draining"]),
        (member("alive"), member("alive", {"svc.db": "1"}), ["service db passing", "service web removed"]),
        (member("failed"), member("alive", {}), ["join", "service web removed"]),
        (member("left"), member("alive", {"svc.db": "1"}), ["join", "service web removed"]),
        (member("alive"), member("alive", WEB | {"serfmp": "1"}), []),
    ],
)
def test_a_change_of_a_member_has_these_entries(old, new, expected):
    timeline = Timeline(lambda: 1.0)
    timeline.add_change(old, new)
    assert [f"{one.kind} {one.name} {one.state}".strip() for one in timeline.entries()] == expected


def test_each_instance_of_a_service_has_its_own_entries():
    timeline, same = Timeline(lambda: 1.0), offer("c", "web", 3)
    old = make_member("n", offer("a", "web", 1), offer("b", "web", 2), same)
    timeline.add_change(old, make_member("n", offer("a", "web", 1, "warning"), same))
    assert [(one.id, one.state) for one in timeline.entries()] == [("a", "warning"), ("b", "removed")]


def test_the_oldest_entries_are_dropped_and_events_and_tags_displace_no_change():
    timeline = Timeline(itertools.count().__next__)
    for number in range(CHANGES_LIMIT + 1):
        timeline.add_change(None, member("alive", name=str(number)))
    for _ in range(CHANGES_LIMIT + EVENTS_LIMIT):
        timeline.add_event("deploy")
    for _ in range(CHANGES_LIMIT):
        timeline.add_change(member("alive"), member("alive", WEB | {"load": "1"}))
    for _ in range(CHANGES_LIMIT):
        timeline.add_change(member("alive"), member("alive", {}))
    entries = timeline.entries()
    sizes = {"join": CHANGES_LIMIT, "event": EVENTS_LIMIT, "tags": TAG_CHANGES_LIMIT, "service": CHANGES_LIMIT}
    assert Counter(one.kind for one in entries) == sizes
    assert entries[0].node == "1"
    assert timeline.dropped_until.keys() == {"member", "event", "tags"}
    assert timeline.dropped_until["member"] == entries[0].at - 1


def test_payloads_and_tag_changes_are_cut_to_a_line():
    timeline = Timeline(lambda: 1.0)
    timeline.add_change(member("alive", {"a": "1", "b": "1", "c": "1"}), member("alive", {"a": "2", "c": "1", "d": ""}))
    for payload in (b'{\n  "v": 2\n}\n', b"\xff", b"x" * 500):
        timeline.add_event("deploy", payload)
    details = ["a=2, b removed, d=", '{ "v": 2 }', r"\xff", "x" * (DETAIL_LENGTH - 1) + "…"]
    assert [one.detail for one in timeline.entries()] == details
    assert [one.text for one in timeline.entries()] == ["", '{\n  "v": 2\n}\n', "", "x" * 500]


def test_what_is_learned_after_a_pause_follows_a_gap_and_has_no_exact_time():
    now = [100.0]
    timeline = Timeline(lambda: now[0])
    now[0] += 26
    timeline.add_event("during")
    for _ in range(int(CATCH_UP_TIME)):
        now[0] += 1
        timeline.tick()
    timeline.add_event("after")
    assert [(one.name or one.kind, one.since) for one in timeline.entries()] == [
        ("gap", 100),
        ("during", 100),
        ("after", 0),
    ]


def test_an_old_entry_expires():
    now, reports = [0.0], []
    timeline = Timeline(lambda: now[0])
    timeline.add_event("old")
    while now[0] <= AGE_LIMIT:
        now[0] += GAP_TIME
        timeline.tick()
    timeline.add_event("new")
    timeline.on_drop.append(lambda entry: reports.append(entry.name))
    timeline.expire()
    assert ([one.name for one in timeline.entries()], reports) == (["new"], ["old"])


@pytest.mark.parametrize("old", [member("failed", {"svc.web": "80:down"}), None], ids=["failed", "reaped"])
def test_an_instance_that_was_failing_passes_when_its_member_returns(old):
    timeline = Timeline(lambda: 0.0)
    timeline.add_change(member("alive"), member("alive", {"svc.web": "80:down"}))
    timeline.add_change(old, member("alive"))
    timeline.add_change(member("failed"), member("alive"))
    assert [entry.state or entry.kind for entry in timeline.entries()] == ["failing", "join", "passing", "join"]


def test_a_coalesced_event_stands_at_its_arrival_even_after_the_clock_was_set_back():
    timeline = Timeline(iter([1000.0, 1002.0, 500.0, 502.0, 503.0]).__next__)
    timeline.add_change(None, member("alive"))
    timeline.tick()
    timeline.add_change(member("alive"), member("alive", WEB | {"cfg": "2"}))
    timeline.add_event("reload", age=1.5, superseded=2)
    assert [(one.kind, one.at) for one in timeline.entries()] == [("join", 1002), ("event", 501.5), ("tags", 502)]
