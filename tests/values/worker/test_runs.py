"""What handlers of the key-value store get, and the option `response_limit`, in real agents."""

import json
import os
import shutil
import signal

import pytest

from serfmp.client import AgentError, Client
from serfmp.config.handlers import parse_handlers
from serfmp.errors import UserError
from serfmp.events.executors.script_input import script_input
from serfmp.model.events import UserEventReceived, ValueChanged
from serfmp.model.handler_specs import parse_pattern
from serfmp.model.values import ValueEntry
from serfmp.process.packing import pack, unpack
from serfmp.process.state_files import read_state, write_state
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.manual.pages import ROOT


def changed(key, value=b"x"):
    return ValueChanged(ValueEntry(key, 7, "writer", value))


@pytest.mark.parametrize(
    ("handler", "keys"),
    [
        ("value:app/=x", ["app/a"]),
        ("value,value:app=x", ["app/a", "apple", "db"]),
        ({"on": ["value:db", "value:app/"], "run": "x"}, ["app/a", "db"]),
        ("key:app,key:db=x", ["db"]),
        ("*=x", []),
        ({"run": "x"}, []),
    ],
)
def test_a_handler_runs_once_for_each_key_with_its_prefix(handler, keys):
    (spec,) = parse_handlers([handler])
    assert [key for key in ("app/a", "apple", "db") for _ in range(spec.runs(changed(key)))] == keys


@pytest.mark.parametrize("text", ["key", "key:", "key:app/", "key:app/*"])
def test_a_filter_that_no_key_could_match_is_refused(text):
    with pytest.raises(UserError, match=r"(?i)valid"):
        parse_handlers([f"{text}=x"])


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


@pytest.mark.integration
def test_a_handler_of_values_can_be_run_for_a_given_or_the_newest_value(launch, tmp_path):
    handler = "value:app/=echo $SERF_VALUE_KEY is $(cat)"
    agent = launch.serfmp("a", handlers=[handler], extra=["-orchestration", f"-state-dir={tmp_path}/state"])
    with Client(str(agent.options.rpc)) as client:
        eventually(lambda: client.run_handler(handler, "value:app/x"), 60, "the worker serves", ignoring=(AgentError,))
    done = run_command(agent, "handlers", "run", handler, "value:app/color", "blue")
    assert (done.returncode, "app/color is blue" in done.stdout) == (0, True), done
    with Client(str(agent.options.rpc)) as client:
        for key, value in (("app/a", b"old"), ("app/b", b"new"), ("other", b"newer")):
            client.set_value(key, value)
    agent.wait_log("app/b is new", 60)
    assert "app/b is new" in run_command(agent, "handlers", "run", handler).stdout


@pytest.mark.integration
def test_a_response_is_sent_whole_up_to_its_limit_and_not_at_all_beyond(launch, tmp_path):
    handler = {"on": ["query"], "run": "printf '<%0*d>' $(($(cat) - 2)) 0", "response_limit": 20000}
    (tmp_path / "agent.json").write_text(json.dumps({"event_handlers": [handler]}))
    asker = launch.serfmp("asker")
    launch.serfmp("a", join=[asker], extra=[f"-config-file={tmp_path}/agent.json"])
    asker.wait_statuses({"asker": "alive", "a": "alive"}, 60)
    whole, beyond = (run_command(asker, "query", "-node=a", "-timeout=50s", "q", size) for size in ("20000", "20001"))
    assert f"Response from 'a': <{'0' * 19998}>" in whole.stdout
    assert "Failure from 'a'" in beyond.stdout


class Recording:
    """An agent in a directory, whose handlers append each key to the file `NAME.runs`."""

    def __init__(self, launch, directory):
        self._launch, self._directory = launch, directory
        (directory / "state").mkdir(0o700, parents=True)

    def configure(self, *handlers):
        specs = [
            one if "=" in one else {"name": one, "on": ["value:app/"], "run": f"echo $SERF_VALUE_KEY >> {one}.runs"}
            for one in handlers
        ]
        (self._directory / "agent.json").write_text(json.dumps({"event_handlers": specs}))

    def start(self, *handlers, **options):
        self.configure(*handlers)
        extra = ["-orchestration", f"-state-dir={self._directory}/state", f"-config-file={self._directory}/agent.json"]
        self.agent = self._launch.serfmp("a", extra=extra, prefix=["env", "-C", str(self._directory)], **options)

    def runs(self, name, last):
        """Return the keys for which a handler has run, when `last` is among them."""
        path = self._directory / f"{name}.runs"
        eventually(lambda: last in path.read_text().split(), 60, f"{name} has run for {last}", ignoring=(OSError,))
        return path.read_text().split()

    def write(self, key, value=b"x"):
        with Client(str(self.agent.options.rpc)) as client:
            client.delete_value(key) if value is None else client.set_value(key, value)


@pytest.mark.integration
def test_no_order_removal_or_restart_of_handlers_repeats_a_run(launch, tmp_path):
    node, keys = Recording(launch, tmp_path / "a"), []
    node.start("web")
    steps = "reload web", "reload db web", "reload db", "reload web db", "restart db web", "restart web new db"
    for number, (step, *names) in enumerate(map(str.split, steps)):
        if step == "restart":
            node.agent.leave()
            node.agent.wait_exit(60)
            node.start(*names)
        else:
            node.configure(*names)
            eventually(lambda: run_command(node.agent, "reload").returncode == 0, 60, "the agent has reloaded")
        keys.append(f"app/{number}")
        node.write(keys[-1])
        assert [node.runs(name, keys[-1]) for name in names] == [keys] * len(names)


@pytest.mark.integration
@pytest.mark.smoke
def test_a_run_that_fails_is_repeated_until_it_succeeds(launch, tmp_path):
    node = Recording(launch, tmp_path / "a")
    node.start("value=if [ -e failed ]; then echo $SERF_VALUE_KEY >> web.runs; else touch failed; exit 1; fi")
    node.write("app/a")
    assert node.runs("web", "app/a") == ["app/a"]


@pytest.mark.integration
def test_a_new_node_handles_present_values_before_old_deletes(launch, tmp_path):
    first = launch.serfmp("first", extra=["-orchestration", f"-state-dir={tmp_path}/first"])
    with Client(str(first.options.rpc)) as client:
        client.delete_value("app/gone")
        for key in "app/a", "app/b":
            client.set_value(key, bytes(2000))
    node = Recording(launch, tmp_path / "a")
    node.start("web", join=[first])
    assert node.runs("web", "app/gone") == ["app/a", "app/b", "app/gone"]


@pytest.mark.integration
def test_the_values_and_records_of_0_2_0_open_whichever_worker_wrote_them(launch, tmp_path):
    node, state = Recording(launch, tmp_path / "a"), tmp_path / "a/state"
    for file in (ROOT / "tests/data/values-0.2.0").iterdir():
        shutil.copyfile(file, state / file.name)
    outdated = {"apply": dict.fromkeys(unpack(read_state(f"{state}/handled-values-1", 1))["apply"], bytes(8))}
    for index in 0, 2:
        write_state(f"{state}/handled-values-{index}", 1, pack(outdated))
    node.start("value:app/=echo $SERF_VALUE_KEY >> unnamed.runs", "apply")
    with Client(str(node.agent.options.rpc)) as client:
        assert [entry.key for entry in client.list_values("app/")] == ["app/bytes", "app/empty", "app/text"]
    node.write("app/last", None)
    assert node.runs("unnamed", "app/last") == node.runs("apply", "app/last") == ["app/last"]
    eventually(lambda: [path.name for path in state.glob("handled*")] == ["handled-values"], 60, "one record is left")


@pytest.mark.integration
def test_a_run_that_dies_with_its_worker_is_repeated_and_the_log_says_so(launch, tmp_path):
    runs = tmp_path / "runs"
    handler = f"value=echo run >> '{runs}'; sleep 60"
    agent = launch.serfmp("a", handlers=[handler], extra=["-orchestration", f"-state-dir={tmp_path}/state"])
    with Client(str(agent.options.rpc)) as client:
        client.set_value("app/color", b"blue")
    eventually(runs.exists, 60, "the handler runs")
    os.kill(agent.pids_by_role()["worker"][0], signal.SIGKILL)
    agent.wait_log("event 'value' will be retried", 60)
    eventually(lambda: runs.read_text() == "run\nrun\n", 60, "the handler runs again")
