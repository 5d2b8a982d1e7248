"""What handlers of retained values get, and the option `response_limit`, in real agents."""

import json

import pytest

from serfmp.client import Client
from serfmp.events.script_input import script_input
from serfmp.model.events import UserEventReceived, ValueChanged
from serfmp.model.handler_specs import parse_handlers, parse_pattern
from serfmp.model.values import ValueEntry
from tests.harness.commands import run_command


def changed(key, value=b"x"):
    return ValueChanged(ValueEntry(key, 7, "writer", value))


@pytest.mark.parametrize(
    ("handler", "keys"),
    [
        ("value:app/=x", ["app/a"]),
        ("value,value:app=x", ["app/a", "apple", "db"]),
        ({"on": ["value:db", "value:app/"], "run": "x"}, ["app/a", "db"]),
        ("*=x", []),
        ({"run": "x"}, []),
    ],
)
def test_a_handler_runs_once_for_each_key_with_its_prefix(handler, keys):
    (spec,) = parse_handlers([handler])
    assert [key for key in ("app/a", "apple", "db") for _ in range(spec.runs(changed(key)))] == keys


def test_values_are_no_events_of_handlers_or_streams():
    (spec,) = parse_handlers(["value=x"])
    assert not spec.runs(UserEventReceived(1, 1, "e", b"", coalesce=False))
    assert parse_pattern("value") is None


@pytest.mark.parametrize(("value", "stdin", "deleted"), [(b"\xff\0", b"\xff\0", ""), (b"", b"", ""), (None, b"", "1")])
def test_a_script_gets_the_value_unchanged(value, stdin, deleted):
    variables, given, _ = script_input(changed("app/a", value), "n", {})
    assert given == stdin
    expected = {"SERF_EVENT": "value", "SERF_VALUE_KEY": "app/a", "SERF_VALUE_VERSION": "7"}
    assert variables.items() >= (expected | {"SERF_VALUE_DELETED": deleted}).items()


def test_a_handler_of_values_can_be_run_for_a_given_or_the_newest_value(launch, tmp_path):
    handler = "value:app/=echo $SERF_VALUE_KEY is $(cat)"
    agent = launch.serfmp("a", handlers=[handler], extra=["-orchestration", f"-state-dir={tmp_path}/state"])
    done = run_command(agent, "handlers", "run", handler, "value:app/color", "blue")
    assert (done.returncode, "app/color is blue" in done.stdout) == (0, True), done.stderr
    with Client(str(agent.options.rpc)) as client:
        for key, value in (("app/a", b"old"), ("app/b", b"new"), ("other", b"newer")):
            client.set_value(key, value)
    agent.wait_log("app/b is new", 60)
    assert "app/b is new" in run_command(agent, "handlers", "run", handler).stdout


def test_a_response_is_sent_whole_up_to_its_limit_and_not_at_all_beyond(launch, tmp_path):
    handler = {"on": ["query"], "run": "printf '<%0*d>' $(($(cat) - 2)) 0", "response_limit": 20000}
    (tmp_path / "agent.json").write_text(json.dumps({"event_handlers": [handler]}))
    asker = launch.serfmp("asker")
    launch.serfmp("a", join=[asker], extra=[f"-config-file={tmp_path}/agent.json"])
    asker.wait_statuses({"asker": "alive", "a": "alive"}, 60)
    whole, beyond = (run_command(asker, "query", "-node=a", "-timeout=50s", "q", size) for size in ("20000", "20001"))
    assert f"Response from 'a': <{'0' * 19998}>" in whole.stdout
    assert "Failure from 'a'" in beyond.stdout
