"""Consul's node maintenance beside the other drains of a running agent."""

import pytest

from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.consul import send
from tests.harness.discovery import DEADLINE_S, Directory

pytestmark = pytest.mark.integration


def test_the_end_of_node_maintenance_keeps_the_drains_of_services_and_rollouts(launch, loopback, tmp_path):
    def await_passing(*names):
        def passing():
            return {
                row["service"] for row in directory.get("/services").json()["services"] if row["state"] == "passing"
            }

        eventually(lambda: passing() == set(names), DEADLINE_S, f"only {names} pass")

    extra = ["-standalone", "-orchestration", f"-state-dir={tmp_path}/state"]
    tags = {"svc.web": "80", "svc.db": "81", "svc.api": "82"}
    directory = Directory(launch.serfmp, loopback, "n1", tags=tags, handlers=["rollout:deploy=false"], extra=extra)
    assert run_command(directory.agent, "drain", "-service=db").returncode == 0
    assert run_command(directory.agent, "rollout", "deploy", "-service=api", "-drain=1ms", "-force").returncode == 1
    await_passing("web")
    assert send(directory.http, "maintenance?enable=true").status == 200
    await_passing()
    assert send(directory.http, "maintenance?enable=false").status == 200
    await_passing("web")
