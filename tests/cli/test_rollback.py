"""`serfmp rollout -rollback`, the advice that leads to it, and what runs where."""

import json
import shlex
import shutil
from contextlib import contextmanager

import pytest

from serfmp.client import Client
from serfmp.client.rollouts import Rollouts
from serfmp.values.detector.writes import VALUES_FILE
from tests.harness.rollouts import Fleet, finish

pytestmark = pytest.mark.linux


@pytest.fixture
def fleet(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet", tags={"svc.web": "80"})
    for node in ("web1", "web2", "web3"):
        fleet.add(node)
    fleet.wait_alive()
    return fleet


def follow_advice(fleet, done):
    """Run the command in the last line of the output."""
    _serfmp, _rollout, *words = shlex.split(done.stdout.splitlines()[-1].partition(": ")[2])
    return fleet.run("web1", *words)


@contextmanager
def unwritable(fleet, node):
    """Let a node fail to store its values, as a full disk does."""
    file = fleet.state_dir(node) / VALUES_FILE
    file.unlink()
    (file / "obstacle").mkdir(parents=True)
    yield
    shutil.rmtree(file)


def read_releases(fleet):
    rows = json.loads(fleet.run("web2", "-show", "deploy", "-format=json").stdout)["releases"]
    return " ".join(f"{row['node']}:{row['payload']}:{row['state']}" for row in rows)


@pytest.mark.parametrize("keep", [["-keep"], []], ids=["desired", "history"])
def test_a_failed_deploy_ends_with_the_command_that_rolls_it_back(fleet, keep):
    assert fleet.run("web1", "deploy", "v1", "-service=web", "-drain=10ms", *keep).returncode == 0
    fleet.hook("v2", "[ $SERF_SELF_NAME != web2 ] || exit 1")
    failed = fleet.run("web1", "deploy", "v2", "-service=web", "-drain=10ms", *keep)
    assert read_releases(fleet) == "web1:v2:ok web2:v2:failed web3:v1:ok"
    done = follow_advice(fleet, failed)
    assert done.returncode == 0, failed.stdout + done.stdout
    assert read_releases(fleet) == "web1:v1:ok web2:v1:ok web3:v1:ok"
    listed = [json.loads(fleet.run("web3", "-list", name, "-format=json").stdout) for name in ("deploy", "patch")]
    assert [[one["payload"] for one in found["rollouts"]] for found in listed] == [["v1", "v2", "v1"], []]


def test_a_rollback_from_python_passes_a_hung_handler_and_says_how_to_terminate_it(fleet):
    assert fleet.run("web1", "deploy", "v1", "-service=web", "-keep").returncode == 0
    release = fleet.block("v2")
    hung = fleet.spawn("web1", "deploy", "v2", "-service=web", "-keep")
    fleet.wait_begun("v2", "web1")

    def release_when_it_waits(report):
        if any("web1" in wait and "-kill" in wait for wait in report.waits):
            release.touch()

    with Client(str(fleet.agents["web3"].options.rpc)) as client:
        rollouts = Rollouts(client, on_progress=release_when_it_waits)
        report = rollouts.run(rollouts.plan_rollback("deploy", "v0"))
        assert (report.outcome, fleet.begun("v0")) == ("ok", ["web2", "web3", "web1"])
        assert rollouts.kept()["deploy"].release.payload == b"v0"
        assert {run.payload for run in rollouts.last_runs("deploy").values()} == {b"v0"}
    assert finish(hung).returncode == 1


def test_wrong_rollbacks_start_nothing(fleet):
    mistakes = {
        "deploy -rollback": "requires the version",
        "deploy v1 -rollback": "requires -service, -tag or -node",
        "deploy v1 -rollback -service=web -canary=1": "cannot be used with -canary",
        "other v1 -rollback -service=web": "no handler for rollout:",
        "-resume deploy -rollback": "-rollback cannot be used with -resume",
    }
    for line, text in mistakes.items():
        done = fleet.run("web1", *line.split())
        assert (done.returncode, text in done.stderr) == (2, True), done.stderr
    assert fleet.run("web1", "deploy", "v1", "-rollback", "-service=web", "-dry-run").returncode == 0
    assert fleet.begun("v1") == []


def test_a_host_that_is_no_target_and_cannot_store_the_release_does_not_keep_a_rollback_open(fleet):
    fleet.add("balancer", tags={})
    fleet.wait_alive()
    assert fleet.run("web1", "deploy", "v2", "-service=web", "-keep").returncode == 0
    with unwritable(fleet, "balancer"):
        done = fleet.run("web1", "deploy", "v1", "-rollback")
    assert (done.returncode, "This is now the desired release" in done.stdout) == (0, True), done.stdout + done.stderr
    assert "balancer did not confirm the desired release" in done.stderr
    assert fleet.run("web1", "deploy", "v3", "-service=web", "-keep", "-dry-run").returncode == 0


def test_a_rollback_that_no_majority_confirms_is_finished_without_running_again(fleet):
    assert fleet.run("web1", "deploy", "v2", "-service=web", "-keep").returncode == 0
    with unwritable(fleet, "web2"), unwritable(fleet, "web3"):
        failed = fleet.run("web1", "deploy", "v1", "-rollback")
    assert (failed.returncode, "but that is not confirmed" in failed.stdout) == (1, True), failed.stdout
    assert follow_advice(fleet, failed).returncode == 0
    assert sorted(fleet.begun("v1")) == ["web1", "web2", "web3"]
