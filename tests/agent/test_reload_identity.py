"""A reload that does not change a handler, service, check or template leaves all that is known about it."""

import json
import pickle
import re
from dataclasses import asdict

import pytest

from serfmp.client import BusMonitor, Client
from serfmp.config.handlers import parse_handlers
from tests.harness import eventually
from tests.harness.discovery import http_get
from tests.harness.files import lines


def list_forms(directory):
    """Return each form of handler, with and without a name. Each notes its runs."""
    (directory / "template").write_text("text")
    (directory / "jobs.py").write_text(f"def run(event): open('{directory}/runs', 'a').write('py\\n'); 1 / 0\n")
    note = f"echo run >>{directory}/runs"
    objects = [
        {"on": ["user:go"], "run": f"{note}; exit 3"},
        {"on": ["user:go"], "run": ["sh", "-c", f"{note}; sleep 600"], "timeout": 0, "nice": 10},
        {"on": ["user:go"], "run": f"{note}; exit 4", "retries": 3, "backoff": "5m", "queue": {"limit": 5}},
        {"on": ["user:go"], "python": f"{directory}/jobs.py:run"},
        {"on": ["member-join"], "tags": {"role": "web"}, "run": note},
        {"on": ["value:app/"], "run": note},
        {"on": ["service-change:web"], "run": note},
    ]
    strings = [f"user:go={note}; exit 2", f"user:go={note}; exit 2", f"user:go={note}; sleep 601", f"query:q={note}"]
    return [*strings, *objects, *({**one, "name": f"named-{number}"} for number, one in enumerate(objects))]


def test_a_handler_keeps_its_identity_on_its_way_between_processes(tmp_path):
    render = {"render": {"source": str(tmp_path / "template"), "destination": str(tmp_path / "file")}}
    specs = parse_handlers([*list_forms(tmp_path), render, {"on": ["user"], "task": "deploy"}])
    assert [pickle.loads(pickle.dumps(spec)).identity for spec in specs] == [spec.identity for spec in specs]


@pytest.mark.integration
@pytest.mark.parametrize("workers", [1, 3])
def test_an_empty_reload_and_one_that_changes_something_else_alter_nothing(launch, loopback, tmp_path, workers):
    metrics, forms = loopback.endpoint(), list_forms(tmp_path)
    render = {"source": str(tmp_path / "template"), "reload": f"echo reload >>{tmp_path}/runs"}
    templates = [
        {"render": {**render, "destination": str(tmp_path / "file")}},
        {"name": "template", "render": {**render, "destination": str(tmp_path / "named-file")}},
    ]
    check = {"run": f"echo check >>{tmp_path}/runs", "every": "1h", "rise": 1}
    settings = {"orchestration": True, "standalone": True, "state_dir": str(tmp_path / "state"), "workers": workers}

    def write(handlers=(), services=()):
        file = {**settings, "metrics_addr": str(metrics), "tags": {"role": "web"}}
        file["event_handlers"] = [*handlers, *forms, *templates]
        file["services"] = [*services, {"name": "web", "port": 80, "check": check}]
        (tmp_path / "agent.json").write_text(json.dumps(file))

    def observe():
        """Return what does not change with time. A reload renders templates again, so their runs are left out."""
        rows = {(one.name, one.on, one.last): one for one in client.handlers() if "template" not in one.command}
        listed = [{**asdict(one), "runs": [run.pid for run in one.runs], "since": 0} for one in rows.values()]
        with BusMonitor(*client.bus()) as monitor:
            keys = "id", "queued", "running", "ended", "state"
            bus = sorted(
                [row[key] for key in keys]
                for row in monitor.handlers
                if row["name"] != "other" and "template" not in row["command"]
            )
        gauges = re.findall(
            r"(?m)^serfmp_handler_(?:state|queue_size)(?!.*other).*", http_get(metrics, "/metrics").body.decode()
        )
        return {
            "handlers": [row for row in listed if row["name"] != "other"],
            "bus": bus,
            "metrics": sorted(gauges),
            "runs": sorted(lines(tmp_path / "runs")),
            "state": {path.name: path.read_bytes() for path in (tmp_path / "state").glob("*handled*")},
            "service": [one.state for one in client.services("web")],
        }

    def observe_at_rest():
        """Wait until the bus and the metrics, which lag, have caught up."""
        seen = [None]

        def is_steady():
            seen.append(observe())
            return seen[-4:] == [seen[-1]] * 4

        eventually(is_steady, 120, "nothing changes", interval_s=0.7)
        return seen[-1]

    write()
    agent = launch.serfmp("a", extra=[f"-config-file={tmp_path}/agent.json"])
    with Client(str(agent.options.rpc)) as client, BusMonitor(*client.bus()):  # with a monitor, workers report often
        client.set_value("app/color", b"red")
        for _ in range(2):
            client.event("go", coalesce=False)
        eventually(lambda: lines(tmp_path / "runs").count("py") == 4, 60, "the Python handlers have run")
        before = observe_at_rest()
        assert ({row["state"] for row in before["handlers"]}, before["service"]) == ({"ok", "failing"}, ["passing"])
        assert (len(before["bus"]), len(before["state"]), len(before["metrics"]) > 20) == (len(forms), 1, True)
        other = {"name": "other", "on": ["user:other", "query:other"], "run": "true"}
        for changes in ({}, {"handlers": [other]}, {"services": [{"name": "db", "port": 5432}]}):
            write(**changes)
            assert client.reload().ok
            assert observe_at_rest() == before, changes
