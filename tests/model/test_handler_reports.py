"""What members learn about each other's handlers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.errors import UserError
from serfmp.model.handler_reports import REPORT_LIMIT, ReportHandlers, decode_reports, encode_report, select_nodes
from serfmp.model.handler_runs import HandlerStatus, State, select_handlers
from serfmp.model.members import Member, MemberStatus

SECRET = "notify --password=hunter2"


def handler(name, *on, state=State.OK, reason=""):
    return HandlerStatus("3f2a", name, list(on), SECRET, state=state, reason=reason, since=90 if reason else 0)


def report(handlers, name=""):
    encoded = encode_report(handlers, ReportHandlers(name, REPORT_LIMIT), 100.0)
    assert (len(encoded) <= REPORT_LIMIT, b"hunter2" in encoded) == (True, False)
    return decode_reports({"a": encoded})[0]


def test_an_unnamed_handler_has_a_name_without_its_command_that_also_works_on_its_host():
    handlers = [handler("fine", "user"), handler(SECRET, "user:a", "query", state=State.FAILING, reason="\udcff")]
    row = {
        "name": "#2 on user:a,query",
        "state": "failing",
        "reason": "?",
        "seconds": 10,
        "queued": 0,
        "dropped_event": "",
    }
    assert report(handlers) == {"node": "a", "error": "", "counts": {"ok": 1, "failing": 1}, "handlers": [row]}
    assert select_handlers(handlers, row["name"]) == handlers[1:]


def test_all_handlers_are_counted_and_the_worst_are_listed():
    failing = [handler(f"job-{number}", "user", state=State.FAILING, reason="x" * 40) for number in range(100)]
    found = report([*failing, handler("sync", "user", state=State.STUCK, reason="hangs")])
    assert (found["counts"], found["handlers"][0]["name"]) == ({"failing": 100, "stuck": 1}, "sync")
    assert 10 < len(found["handlers"]) < 100


@pytest.mark.parametrize(
    ("name", "selected"),
    [
        ("deploy", "deploy"),
        ("user:deploy", "all deploy users"),
        ("user:other", "all users"),
        ("user", "all deploy users"),
        ("member-join", "all"),
        ("value:app/color", "apply"),
        ("value:db/size", ""),
        ("value:app/a", "apply one"),
        ("key:app/a", "apply one"),
        ("key:app/ab", "apply"),
        ("value", "apply one"),
        ("rollout:deploy", ""),
    ],
)
def test_an_event_selects_the_handlers_that_run_for_it(name, selected):
    filters = {"all": "*", "apply": "value:app/", "deploy": "user:deploy", "one": "key:app/a", "users": "user"}
    found = report([handler(*pair) for pair in filters.items()], name)
    assert [row["name"] for row in found["handlers"]] == selected.split()


@given(st.binary(max_size=40))
def test_any_response_is_a_report_or_an_error(response):
    (node,) = decode_reports({"a": response})
    assert not node["error"] or (node["counts"], node["handlers"]) == ({}, [])


def test_failed_members_stay_selected_and_a_mistake_is_an_error():
    members = [
        Member(status.label, bytes(4), 1, {}, status, (0,) * 6) for status in MemberStatus if status.label != "none"
    ]
    assert select_nodes(members, (), lambda _: True) == ["alive", "failed"]
    assert select_nodes(members, ["left"], lambda _: True) == ["left"]
    with pytest.raises(UserError, match=r"Unknown node 'alvie'.*alive"):
        select_nodes(members, ["failed", "alvie"], lambda _: True)
    with pytest.raises(UserError, match="No member matches"):
        select_nodes(members, (), lambda _: False)


@pytest.mark.parametrize(
    ("id", "command", "found"),
    [("sh", "sh", ["sh"]), ("3f2a", "sh", ["#1 on query:q"]), ("3f2a", "login -p secret", [])],
)
def test_a_handler_is_found_by_a_name_that_is_its_command_unless_that_reveals_arguments(id, command, found):
    encoded = encode_report([HandlerStatus(id, command, ["query:q"], command)], ReportHandlers(command, 900), 0.0)
    assert [row["name"] for row in decode_reports({"a": encoded})[0]["handlers"]] == found
