"""The arguments of handlers are plain data, and the decorators keep the types of functions."""

import copy
import dataclasses
import json
import pickle
import subprocess
import sys
import typing

import pytest

from serfmp.errors import UserError
from serfmp.handlers import Instance, member_join, service_change, testing
from tests.manual.pages import ROOT

CONTEXT = {"tags": {"role": "web"}, "client": "the client"}
ONE, TWO = Instance("one", "127.0.0.1", 80), Instance("two", "127.0.0.2", 80)
EVENTS = [
    testing.user_event("deploy", b"v1\xff", **CONTEXT),
    testing.query("load", **CONTEXT),
    testing.member_event("member-join", testing.member("a", tags={"dc": "1"}), **CONTEXT),
    testing.value("key", None, **CONTEXT),
    testing.service_change("web", before=[ONE], after=[ONE, TWO], **CONTEXT),
    testing.check("db", 5432, **CONTEXT),
]


@pytest.mark.parametrize("event", EVENTS, ids=[event.kind for event in EVENTS])
def test_an_event_is_plain_data(event):
    assert json.loads(json.dumps(event.to_dict()))["tags"] == json.loads(json.dumps(event.tags)) == {"role": "web"}
    fields = dataclasses.asdict(event)
    assert type(fields["tags"]) is dict
    assert typing.get_type_hints(type(event)).keys() >= fields.keys()
    for same in (copy.copy(event), copy.deepcopy(event), dataclasses.replace(event)):
        assert (same, same.client) == (event, "the client")
    unpickled = pickle.loads(pickle.dumps(event))
    assert unpickled == event
    with pytest.raises(TypeError, match="are read-only"):
        unpickled.tags.update(role="db")
    with pytest.raises(UserError, match="has no client"):
        _ = unpickled.client


def test_a_service_change_says_which_instances_became_usable_or_unusable():
    failing = dataclasses.replace(ONE, state="failing")
    change = testing.service_change("web", before=[ONE], after=[TWO, failing])
    assert (change.after, change.usable, change.added, change.removed) == ((failing, TWO), (TWO,), (TWO,), (ONE,))
    warned = testing.service_change("web", before=[ONE], after=[dataclasses.replace(ONE, state="warning")])
    assert (warned.usable, warned.added, warned.removed) == (warned.after, (), ())
    assert testing.call(service_change("web")(lambda event: event.service), change) == b"web"
    with pytest.raises(UserError, match="runs only for"):
        testing.call(service_change("db")(lambda event: None), change)


def test_call_passes_only_the_members_with_the_tags():
    handler = member_join(tags={"role": "web"})(lambda event: " ".join(member.name for member in event.members))
    web = testing.member("a", tags={"role": "web"})
    assert testing.call(handler, testing.member_event("member-join", web, "b")) == b"a"
    with pytest.raises(UserError, match="only for members with"):
        testing.call(handler, testing.member_event("member-join", "b"))


TYPED = """\
from serfmp.handlers import *

@member_join
@member_failed(tags={"role": "web"})
@user_event("refresh")
@service_change
@value("app/")
def refresh(event: Event, force: bool = False) -> int: return 1

@query
@user_event
async def either(event: Query | UserEvent) -> str: return event.name

def other(event: Event) -> int: return refresh(event=event, force=True)

@user_event("x")
def wrong(event: Query) -> None: ...
"""


@pytest.mark.integration
def test_mypy_accepts_stacked_decorators_and_refuses_a_wrong_argument(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "ops.py").write_text(TYPED)
    options = ["--config-file=", "--strict", "--follow-imports=silent", f"--cache-dir={tmp_path}/cache"]
    command = [sys.executable, "-m", "mypy", *options, str(tmp_path / "ops.py")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    lines = [int(line.split(":")[1]) for line in done.stdout.splitlines() if ": error:" in line]
    assert lines == [TYPED.splitlines().index('@user_event("x")') + 1], done.stdout
