"""The configuration of handlers: which events they get, and error messages."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from serfmp.config.handlers import parse_handlers
from serfmp.errors import UserError
from serfmp.model.events import EventKind, MembersChanged, UserEventReceived
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.run_policy import Limits, Order, Overflow, QueuePolicy, RunPolicy

JOIN = MembersChanged(1, EventKind.MEMBER_JOIN, ())


def user(name: str) -> UserEventReceived:
    return UserEventReceived(1, 1, name, b"", coalesce=False)


@pytest.mark.parametrize(
    ("text", "specs"),
    [
        ("x.sh", [(None, "", "x.sh")]),
        ("=x.sh", [(None, "", "x.sh")]),
        ("", [(None, "", "")]),
        ("*=A=1 x.sh", [(None, "", "A=1 x.sh")]),
        ("member-reap= x ", [(EventKind.MEMBER_REAP, "", " x ")]),
        ("user,query:load=x", [(EventKind.USER, "", "x"), (EventKind.QUERY, "load", "x")]),
        ("user:a:b=x", [(EventKind.USER, "a:b", "x")]),
        ("user,user:=", [(EventKind.USER, "", ""), (EventKind.USER, "", "")]),
    ],
)
def test_a_string_has_filters_and_a_script(text: str, specs: list[tuple[EventKind | None, str, str]]) -> None:
    (spec,) = parse_handlers([text])
    assert [(pattern.kind, pattern.name, spec.command) for pattern in spec.patterns] == specs
    assert (spec.run, spec.queue, spec.is_object) == (RunPolicy(), QueuePolicy(), False)


@pytest.mark.parametrize(
    ("text", "filter_", "script"),
    [
        ("bogus=x.sh", "bogus", "x.sh"),
        ("user:a,foo:b=x", "foo:b", "x"),
        ("FOO=1 ./x.sh", "FOO", "1 ./x.sh"),
        ("member-join, user=x", " user", "x"),
        ("user,=x", "", "x"),
        ("member-join:a=x", "member-join:a", "x"),
        ("*:a=x", "*:a", "x"),
        ("User=x", "User", "x"),
    ],
)
def test_a_wrong_filter_is_rejected_with_serfs_message(text: str, filter_: str, script: str) -> None:
    with pytest.raises(UserError) as caught:
        parse_handlers(["fine", text])
    text, _, _ = str(caught.value).partition(" (did you mean ")
    assert text == f"Invalid event script: Event '{filter_}' invoking '{script}'"


def test_equal_handlers_have_different_identities_that_a_reload_keeps() -> None:
    first, second, third = parse_handlers(["user=a", "user=a", "query=c"])
    assert len({first.identity, second.identity, third.identity}) == 3
    assert [spec.identity for spec in parse_handlers(["query=c", "user=a"])] == [third.identity, first.identity]


def test_the_same_handlers_run_as_in_serf() -> None:
    recorded = json.loads((Path(__file__).parents[1] / "data/handlers.json").read_text(encoding="utf-8"))["filters"]
    specs = parse_handlers(recorded["handlers"])
    for event, label in ((JOIN, "member-join"), (user("deploy"), "user deploy"), (user("x:y"), "user x:y")):
        ran = [str(spec.command).split()[1] for spec in specs for _ in range(spec.runs(event))]
        assert ran == [line.split()[0] for line in recorded["ran"] if line.endswith(f" {label}")]


def test_names_must_match_exactly() -> None:
    (spec,) = parse_handlers(["user:deploy=x"])
    assert [bool(spec.runs(user(name))) for name in ("deploy", "Deploy", "deploy2", "")] == [True, False, False, False]


FULL: dict[str, object] = {
    "name": "deploy",
    "on": ["user:deploy", "query"],
    "run": ["./deploy.sh", "--now"],
    "timeout": "1m30s",
    "grace": 2,
    "concurrency": 3,
    "order": "event",
    "retries": 2,
    "backoff": "500ms",
    "nice": 5,
    "limits": {"address_space": "512MiB", "cpu_seconds": 60, "open_files": 256},
    "env": ["PATH", "HOME"],
    "env_file": "-/etc/deploy.env",
    "cwd": "/",
    "output": {"limit": "64KiB", "separate": False},
    "queue": {"limit": 100, "policy": "drop-newest"},
}


def test_an_object_can_set_every_option() -> None:
    (spec,) = parse_handlers([FULL])
    assert spec.command == ("./deploy.sh", "--now")
    limits = Limits(512 << 20, 60, 256)
    assert spec.run == RunPolicy(90.0, 2.0, 5, limits, ("PATH", "HOME"), "-/etc/deploy.env", "/", 65536, separate=False)
    assert spec.queue == QueuePolicy(Order.EVENT, 3, 100, Overflow.DROP_NEWEST, 2, 0.5)
    assert HandlerSpec.from_plain(json.loads(json.dumps(spec.to_plain()))) == spec
    assert (spec.runs(user("deploy")), spec.runs(user("other")), spec.runs(JOIN)) == (1, 0, 0)


def test_an_object_needs_only_a_command() -> None:
    (spec,) = parse_handlers([{"run": "x.sh"}])
    assert [str(pattern) for pattern in spec.patterns] == ["*"]
    assert (spec.run.timeout, spec.run.separate, spec.run.environment) == (300.0, True, None)
    assert spec.queue == QueuePolicy()
    assert spec.runs(JOIN) == 1
    assert parse_handlers([{"run": "x", "on": ["user", "*"]}])[0].runs(user("a")) == 1, "once, as an object"


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"run": ""}, "event_handlers[0].run: missing command"),
        ({"run": []}, "event_handlers[0].run: the list must start with a program name"),
        ({"run": ["a", 1]}, "event_handlers[0].run: expected a list of strings"),
        ({"run": 7}, "event_handlers[0].run: expected a string, not a number"),
        ({"run": "a\0"}, "event_handlers[0].run: it contains a NUL byte"),
        ({"runs": "x"}, "event_handlers[0].runs: unknown key (did you mean run?); known are name, on, run"),
        ({"on": ["bogus"]}, "event_handlers[0].on[0]: invalid filter 'bogus'"),
        ({"on": []}, "event_handlers[0].on: the list is empty"),
        ({"on": "user"}, "event_handlers[0].on: expected a list of strings, not 'user'"),
        ({"timeout": "5"}, 'event_handlers[0].timeout: time: missing unit in duration "5"'),
        ({"timeout": -1}, "event_handlers[0].timeout: -1 is negative"),
        ({"timeout": True}, "event_handlers[0].timeout: expected a duration such as 30s"),
        ({"concurrency": 0}, "event_handlers[0].concurrency: 0 is not between 1 and 64"),
        ({"concurrency": "2"}, "event_handlers[0].concurrency: expected a whole number, not '2'"),
        ({"order": "agent"}, "event_handlers[0].concurrency: must be 1 with order 'agent'"),
        ({"order": "random"}, "event_handlers[0].order: 'random' is not one of handler, agent"),
        ({"nice": 20}, "event_handlers[0].nice: 20 is not between 0 and 19"),
        (
            {"limits": {"cpu": 1}},
            "event_handlers[0].limits.cpu: unknown key; known are address_space, cpu_seconds, open_files",
        ),
        ({"limits": {"address_space": "1 XB"}}, "event_handlers[0].limits.address_space: '1 XB' is not a valid size"),
        ({"limits": {"address_space": "1\n\n"}}, "event_handlers[0].limits.address_space: '1\n"),
        ({"limits": []}, "event_handlers[0].limits: expected an object, not a list"),
        ({"env": "PATH"}, "event_handlers[0].env: expected a list of strings"),
        ({"cwd": "/no/such/place"}, "event_handlers[0].cwd: directory '/no/such/place' does not exist"),
        (
            {"output": {"limit": "2GiB"}},
            "event_handlers[0].output.limit: 2147483648 bytes exceeds the maximum of 1048576",
        ),
        ({"output": {"separate": 1}}, "event_handlers[0].output.separate: expected true or false, not a number"),
        ({"queue": {"policy": "coalesce"}}, "event_handlers[0].queue.policy: coalesce applies only to member events"),
    ],
)
def test_a_mistake_is_reported_with_its_place(changes: dict[str, object], fault: str) -> None:
    with pytest.raises(UserError) as caught:
        parse_handlers([{**FULL, **changes}])
    assert fault in str(caught.value)


def test_all_mistakes_are_reported_together() -> None:
    with pytest.raises(UserError) as caught:
        parse_handlers(["x", {"run": 1, "nice": -1}, {}, 5, {"run": "a", "name": "n"}, {"run": "b", "name": "n"}])
    assert str(caught.value).splitlines() == [
        "event_handlers[1].run: expected a string, not a number",
        "event_handlers[1].nice: -1 is not between 0 and 19",
        "event_handlers[2].run: missing command: specify a shell command, or a list with a program and its arguments",
        "event_handlers[3]: expected an object, not a number",
        "event_handlers: 2 handlers have the name 'n'",
    ]


def test_wrong_values_do_not_hide_wrong_combinations() -> None:
    wrong = {"nice": -1, "order": "agent", "concurrency": 2, "on": ["user"], "queue": {"policy": "coalesce"}}
    for changes, places in (({}, ["run"]), ({"run": 1, "render": 1}, ["run", "render", "render"])):
        with pytest.raises(UserError) as caught:
            parse_handlers([{**wrong, **changes}])
        found = sorted(
            line.removeprefix("event_handlers[0].").partition(":")[0] for line in str(caught.value).splitlines()
        )
        assert found == sorted(["nice", "concurrency", "queue.policy", *places])


@pytest.mark.parametrize(("nice", "stored"), [(None, "e20a690f0611"), (10, "e20a690f0611"), (0, "e7825aea75ec")])
def test_a_handler_keeps_the_identity_under_which_released_versions_stored_its_runs(nice, stored) -> None:
    assert parse_handlers([{"on": ["value"], "run": "x", "nice": nice}])[0].identity == stored


def test_a_python_handler_that_shares_its_process_keeps_its_released_identity() -> None:
    (spec,) = parse_handlers([{"on": ["value"], "python": "app.py:apply"}])
    assert replace(spec, run=replace(spec.run, shares_process=True)).identity == "b333930ae581"


@pytest.mark.parametrize(
    ("entry", "filters"),
    [
        ("user:ban,user:unban", ["user:ban", "user:unban"]),
        ("member-join, member-leave,query", ["member-join", "member-leave", "query"]),
        ("key:a,value:b/", ["key:a", "value:b/"]),
        ("user:a,b", ["user:a,b"]),
        ("user:ban , user:unban", ["user:ban", "user:unban"]),
    ],
)
def test_an_entry_of_on_may_list_several_filters(entry, filters):
    (spec,) = parse_handlers([{"on": [entry], "run": "x"}])
    assert list(map(str, spec.patterns)) == filters
