"""Handlers of `service-change`, in real agents."""

import fcntl
import json
import os
import signal

import pytest

from serfmp.client import AgentError, Client
from serfmp.config.handlers import parse_handlers
from serfmp.errors import UserError
from serfmp.model.events import ServiceChanged
from serfmp.model.handler_specs import parse_pattern
from serfmp.services.worker.service_changes import INTERVAL
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.files import lines
from tests.harness.waiting import let_pass


@pytest.mark.parametrize(
    ("filters", "runs"),
    [("service-change:Web", 1), ("service-change", 1), ("service-change:we", 0), ("*", 0), ("member-update,user", 0)],
)
def test_only_its_own_filter_matches(filters, runs):
    (spec,) = parse_handlers([f"{filters}=x"])
    assert spec.runs(ServiceChanged("web")) == runs


def test_streams_have_no_such_filter_and_names_are_checked():
    assert parse_pattern("service-change:web") is None
    for entry in ("service-change:a b=x", {"on": ["service-change:web/1"], "run": "x"}):
        with pytest.raises(UserError, match="is not a valid service name"):
            parse_handlers([entry])


class Watching:
    """An agent with a script that notes each change in a line, after it has passed a gate."""

    def __init__(self, launch, directory, filters, *, is_configured=True, **options):
        self.seen, self.gate, self._file = directory / "seen", directory / "gate", directory / "agent.json"
        self.gate.touch()
        script = f'flock {self.gate} true; echo "$SERF_SERVICE_NAME $SERF_SERVICE_FIRST:" $(cut -f1,4,5) >> {self.seen}'
        self.handler = {"name": "pool", "on": [filters], "run": script}
        self.configure([self.handler] if is_configured else [])
        extra = [f"-config-file={self._file}", *options.pop("extra", ())]
        self.agent = launch.serfmp("a", extra=extra, **options)
        self.client = Client(str(self.agent.options.rpc))
        self._expected = []

    def configure(self, handlers):
        self._file.write_text(json.dumps({"event_handlers": handlers}))

    def expect(self, line):
        self._expected.append(line)
        eventually(lambda: len(lines(self.seen)) >= len(self._expected), 60, line)
        assert lines(self.seen) == self._expected
        self.wait_running(0)

    def wait_running(self, count):
        def has_count():
            return [handler.running for handler in self.client.handlers()] == [count]

        eventually(has_count, 60, f"{count} runs", ignoring=(AgentError,))

    def kill(self, role):
        (pid,) = next(pids for name, pids in self.agent.pids_by_role().items() if name.startswith(role))
        os.kill(pid, signal.SIGKILL)


@pytest.mark.integration
def test_no_change_is_lost_or_invented_when_processes_die(launch, tmp_path):
    node = Watching(launch, tmp_path, "service-change:web", tags={"svc.web": "1"})
    with node.client as client:
        node.expect("web 1: after 1 passing")
        node.kill("worker")
        client.tags({"svc.web": "2", "svc.other": "9"})
        node.expect("web : before 1 passing after 2 passing")
        node.kill("detector")
        client.tags({"svc.web": "2:down"})
        node.expect("web : before 2 passing after 2 failing")
        with node.gate.open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            client.tags({"svc.web": "3"})
            node.wait_running(1)
            node.kill("worker")
            node.agent.wait_log("'service-change' will be retried", 60)
            node.wait_running(1)
            for port in range(4, 30):
                client.tags({"svc.web": str(port)})
        node.expect("web : before 2 failing after 3 passing")
        node.expect("web : before 3 passing after 29 passing")
        assert run_command(node.agent, "handlers", "run", "pool").returncode == 0
        node.expect("web : before 3 passing after 29 passing")
        assert run_command(node.agent, "handlers", "run", "pool", "service-change:web").returncode == 0
        node.expect("web 1: after 29 passing")


@pytest.mark.integration
@pytest.mark.smoke
def test_a_change_during_a_long_run_causes_another_run(launch, tmp_path):
    # Without -standalone, the end of the wait for members would cause a comparison too.
    node = Watching(launch, tmp_path, "service-change:web", tags={"svc.web": "1"}, extra=["-standalone"])
    with node.client as client:
        node.expect("web 1: after 1 passing")
        with node.gate.open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            client.tags({"svc.web": "2"})
            node.wait_running(1)
            client.tags({"svc.web": "3"})
            let_pass(2 * INTERVAL)  # the worker compares, and finds the handler busy
        eventually(lambda: lines(node.seen)[-1] == "web : before 2 passing after 3 passing", 60, "another run")


@pytest.mark.integration
@pytest.mark.smoke
def test_reloads_add_keep_and_remove_a_handler(launch, tmp_path):
    orchestration = ["-orchestration", f"-state-dir={tmp_path}/state"]
    node = Watching(launch, tmp_path, "service-change", is_configured=False, tags={"svc.web": "1"}, extra=orchestration)
    with node.client as client:
        for handlers, port, line in [
            ([node.handler], "", "web 1: after 1 passing"),
            ([node.handler | {"retries": 1}], "2", "web : before 1 passing after 2 passing"),
            ([], "3", ""),
            ([node.handler], "", "web 1: after 3 passing"),
        ]:
            node.configure(handlers)
            assert client.reload().ok
            if port:
                client.tags({"svc.web": port})
            if line:
                node.expect(line)


@pytest.mark.integration
def test_an_agent_that_has_not_joined_does_not_report_an_empty_service(launch, tmp_path):
    unused = launch.options("absent").bind
    node = Watching(launch, tmp_path, "service-change:web", extra=[f"-retry-join={unused}"])
    with node.client as client:
        node.wait_running(0)
        with pytest.raises(AgentError, match="cannot tell yet"):
            client.run_handler("pool", "service-change:web")
        other = launch.serfmp("b", tags={"svc.web": "1"})
        client.join(str(other.bind))
        node.expect("web 1: after 1 passing")
        other.leave()
        node.expect("web : before 1 passing")


@pytest.mark.integration
def test_python_handlers_from_a_loop_get_the_instances(launch, tmp_path):
    (tmp_path / "ops.py").write_text(
        "import json\n"
        "from serfmp.handlers import service_change\n"
        "for name in ('web', 'db'):\n"
        "    @service_change(name, name=name)\n"
        "    def note(event, name=name):\n"
        f"        with open('{tmp_path}/' + name, 'a') as file:\n"
        "            print(json.dumps(event.to_dict()), file=file)\n"
    )
    agent = launch.serfmp("a", tags={"svc.web": "80"}, extra=[f"-handlers={tmp_path}/ops.py"])
    change = json.loads(eventually(lambda: lines(tmp_path / "web"), 60, "the handler runs")[0])
    instance = {"node": "a", "address": agent.bind.host, "port": 80, "state": "passing", "id": "web"}
    instance |= {"tags": [], "meta": {}, "weights": [1, 1]}
    assert (change["is_first"], change["before"], change["after"]) == (True, [], [instance])


@pytest.mark.integration
def test_a_template_is_rendered_again_after_a_change_that_was_undone(launch, tmp_path):
    (tmp_path / "in.j2").write_text("{{ services.web | length }}")
    handler = {
        "on": ["service-change:web"],
        "render": {"source": f"{tmp_path}/in.j2", "destination": f"{tmp_path}/out"},
    }
    (tmp_path / "agent.json").write_text(json.dumps({"event_handlers": [handler]}))
    agent = launch.serfmp("a", tags={"svc.web": "1"}, extra=[f"-config-file={tmp_path}/agent.json", "-standalone"])
    with Client(str(agent.options.rpc)) as client:

        def count_runs():
            (status,) = client.handlers()
            return 0 if status.running or status.queued else status.ended

        before = eventually(count_runs, 60, "the first run", ignoring=(AgentError,))
        client.tags({"svc.web": "2"})
        client.tags({"svc.web": "1"})
        eventually(lambda: count_runs() > before, 60, "another run")


@pytest.mark.integration
def test_a_template_without_filters_follows_services_without_a_member_event(launch, tmp_path):
    (tmp_path / "in.j2").write_text("{{ services.web | map(attribute='port') | join }}")
    out = tmp_path / "out"
    handler = {"render": {"source": f"{tmp_path}/in.j2", "destination": str(out)}}
    settings = {"event_handlers": [handler], "coalesce_period": "1h", "quiescent_period": "1h"}
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    agent = launch.serfmp("a", tags={"svc.web": "1"}, extra=[f"-config-file={tmp_path}/agent.json", "-standalone"])
    with Client(str(agent.options.rpc)) as client:
        for port in "123":
            client.tags({"svc.web": port})
            eventually(lambda port=port: lines(out) == [port], 60, f"the file has port {port}")
