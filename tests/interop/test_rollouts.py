"""Rollouts in a cluster with Serf agents, which can only be the agent of the command, and under `kill -9`."""

import base64
import re
from collections import Counter
from random import Random

import pytest

from tests.harness.rollouts import Fleet, states, survive_kill

pytestmark = [pytest.mark.integration, pytest.mark.interop]

VICTIMS = ("command", "worker", "agent")


def start_fleet(launch, directory, kinds, **options):
    fleet = Fleet(launch, directory / "fleet", profile="lan", **options)
    for number, kind in enumerate(kinds):
        fleet.add(f"node{number:02}", kind)
    fleet.wait_alive()
    return fleet


def test_a_serf_agent_drives_an_encrypted_rollout_and_logs_nothing_about_it(launch, tmp_path):
    key = base64.b64encode(bytes(range(32))).decode()
    fleet = start_fleet(launch, tmp_path, ["tagged", "serf", "tagged"], extra=[f"-encrypt={key}"])
    fleet.hook("v1", "[ $SERF_SELF_NAME != node00 ] || seq 5000")
    done = fleet.run("node01", "deploy", "v1", "-node=node0[02]", "-format=json")
    assert states(done) == {"node00": "ok", "node02": "ok"}
    output = fleet.run("node01", "-show", done.stderr.split()[1][:-1], "-output=node00").stdout
    assert output.startswith("1\n2\n")
    assert output.endswith("5000\nruns v1\n")
    assert re.findall(r".*(?:\[WARN\]|\[ERR|_serfmp).*", fleet.agents["node01"].log()) == []

    refused = fleet.run("node00", "deploy", "v2")
    assert (refused.returncode, fleet.begun("v2")) == (2, [])
    assert "-skip=node01" in refused.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("tagged", "serf", "rollouts"),
    [(3, 1, 3), pytest.param(9, 3, 20, marks=[pytest.mark.release, pytest.mark.timeout(900)])],
)
def test_no_node_is_deployed_twice_or_forgotten_after_a_kill(launch, tmp_path, tagged, serf, rollouts):
    rng = Random(33)
    fleet = start_fleet(launch, tmp_path, rng.sample(["tagged"] * tagged + ["serf"] * serf, tagged + serf))
    counts = Counter()
    for number in range(rollouts):
        counts += survive_kill(fleet, f"v{number}", VICTIMS[number % 3], rng, parallel=2)
    assert counts["ok"] >= rollouts * (tagged - 1)
