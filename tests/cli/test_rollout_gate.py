"""The health gate with real checks: roles on one port, and a check that only warns if its service is dead."""

import json

import pytest

from serfmp.client import Client
from tests.harness.commands import LIMIT_S
from tests.harness.rollouts import Fleet
from tests.harness.waiting import eventually

pytestmark = pytest.mark.integration


def test_a_deploy_may_swap_roles_and_keep_a_warning_but_not_trade_a_passing_check(launch, tmp_path):
    fleet, role, code = Fleet(launch, tmp_path / "fleet"), tmp_path / "role", tmp_path / "code"
    role.write_text("primary")
    code.write_text("0")
    services = [
        {"name": "pg", "id": one, "port": 5432, "check": {"run": f"grep -q {one} {role}", "every": 0.1, "fall": 1}}
        for one in ("primary", "replica")
    ]
    services += [
        {"name": "redis", "port": 6379, "check": {"args": ["sh", "-c", f"exit $(cat {code})"], "interval": "1s"}}
    ]
    (tmp_path / "services.json").write_text(json.dumps({"services": services}))
    agent = fleet.add("a", extra=[f"-config-file={tmp_path}/services.json"])
    with Client(str(agent.options.rpc)) as client:
        eventually(lambda: all(one.at for one in client.service_report().checks), LIMIT_S, "each check has a result")

    def deploy(script, gate):
        fleet.hook("next", script)
        done = fleet.run("a", "deploy", "next", "-replace", "-force", f"-gate={gate}", "-format=json")
        (node,) = json.loads(done.stdout)["nodes"]
        return node["state"], node["detail"]

    assert deploy(f"echo replica > {role}", "60s")[0] == "ok"
    for _attempt in range(2):
        state, detail = deploy(f"echo 1 > {code}", "2s")
        assert state == "unhealthy"
        assert "redis: " in detail
    assert deploy("true", "0")[0] == "ok"
    state, detail = deploy("true", "60s")
    assert (state, detail.startswith("not verified")) == ("ok", True)
    state, detail = deploy(f"echo none > {role}", "2s")
    assert (state, "replica: exit status 1" in detail) == ("unhealthy", True)
