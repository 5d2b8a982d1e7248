"""Services, DNS, HTTP and orchestration cost an agent nothing until they are configured, also by a reload."""

import json
import re
import socket

import pytest

from serfmp.client import Client
from tests.harness import eventually
from tests.harness.commands import run_command

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
BASIC = {"supervisor", "gossip", "detector", "rpc"}

FEATURES = {
    "serfmp.discovery.process": "discovery",
    "h11": "discovery",
    "serfmp.model.services.specs": "services",
    "serfmp.services.worker.checks": "services",
    "serfmp.rollout.worker.part": "orchestration",
    "serfmp.values.worker.runs": "orchestration",
    "serfmp.rollout": "orchestration",
    "serfmp.values.detector": "orchestration",
}
"""Modules, each with a feature that needs it."""


def imported_features(agent):
    """Return the modules of `FEATURES` that any process has imported."""
    return FEATURES.keys() & re.findall(r"import '([\w.]+)' #", agent.errors())


def roles(agent):
    return {role for role, pids in agent.pids_by_role().items() if pids}


def test_an_agent_without_the_settings_has_no_further_process_tag_module_or_file(launch, tmp_path):
    environment = {"PYTHONVERBOSE": "1", "XDG_STATE_HOME": str(tmp_path / "state")}
    agent = launch.serfmp("plain", tags={"role": "web"}, handlers=["user=true"], env=environment)
    assert imported_features(agent) == set()
    assert "import 'serfmp.events.worker' #" in agent.errors(), "the imports are listed"
    assert roles(agent) == {*BASIC, "worker"}
    assert agent.members()["plain"].tags == {"role": "web"}
    assert not (tmp_path / "state").exists()


def test_an_agent_with_the_settings_has_them(launch, tmp_path):
    flags = ["-dns-addr=127.0.0.1:0", "-http-addr=127.0.0.1:0", "-service=web:1", "-orchestration"]
    agent = launch.serfmp("full", extra=flags, env={"PYTHONVERBOSE": "1", "XDG_STATE_HOME": str(tmp_path)})
    eventually(lambda: imported_features(agent) == FEATURES.keys(), DEADLINE_S, "all modules of the list exist")
    assert roles(agent) == {*BASIC, "worker", "discovery"}
    assert agent.members()["full"].tags == {"serfmp": "1", "svc.web": "1:down"}
    assert (tmp_path / "serfmp/nodes/full").stat().st_mode & 0o777 == 0o700


def test_a_reload_adds_changes_and_removes_services_and_refuses_those_that_do_not_fit(launch, tmp_path):
    file = tmp_path / "c.json"
    file.write_text("{}")
    agent = launch.serfmp("one", extra=[f"-config-file={file}"])
    agent.set_tags({"note": "x" * 450})

    def reload(*services, tags):
        file.write_text(json.dumps({"services": services}))
        with Client(str(agent.options.rpc)) as client:
            result = client.reload()
        expected = {"note": "x" * 450, **tags}
        eventually(lambda: agent.members()["one"].tags == expected, DEADLINE_S, f"the tags {tags}")
        return "\n".join(result.lines)

    assert roles(agent) == BASIC
    with socket.create_server((agent.bind.host, 0)) as server:
        port = server.getsockname()[1]
        assert reload(f"web:{port}", tags={"svc.web": str(port)}) == "Reloaded: service added: web"
        assert roles(agent) == {*BASIC, "worker"}
        refused = reload(f"web:{port}", "database:5432", "memcached:11211", tags={"svc.web": str(port)})
        assert re.search(r"tags are limited to 512.*no room for the tag svc.web.*\nFailed to reload", refused)
        assert reload(f"web:{port}", tags={"svc.web": str(port)}) == "Reloaded: nothing has changed"
    assert reload("web:1", tags={"svc.web": "1:down"}) == "Reloaded: service changed: web"
    assert reload(tags={}) == "Reloaded: service removed: web"


@pytest.mark.parametrize(("flag", "kind"), [("dns", socket.SOCK_DGRAM), ("http", socket.SOCK_STREAM)])
def test_an_address_in_use_is_named_by_the_check_and_ends_the_start(launch, flag, kind):
    with socket.socket(socket.AF_INET, kind) as other:
        other.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{other.getsockname()[1]}"
        agent = launch.serfmp("one", extra=[f"-{flag}-addr={address}"], wait=False)
        assert agent.wait_exit(DEADLINE_S) == 1
        checked = run_command(agent, "agent", "-check", *agent.options.flags(), *agent.options.extra)
    assert re.search(f"Error starting {flag.upper()} listener: {address}.*: address already in use", agent.log())
    assert f"{flag} port: cannot listen on {address}: address already in use" in checked.stdout
