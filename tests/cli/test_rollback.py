"""`serfmp rollout -rollback`, the advice that leads to it, and what runs where."""

import json
import re
import shlex
import shutil
from contextlib import contextmanager

import pytest

from serfmp.client import Client
from serfmp.client.rollouts import Rollouts
from serfmp.values.detector.writes import VALUES_FILE
from tests.harness.commands import run_command
from tests.harness.rollouts import Fleet, finish

pytestmark = [pytest.mark.integration, pytest.mark.linux]


@pytest.fixture
def fleet(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet", tags={"svc.web": "80"})
    for node in ("web1", "web2", "web3"):
        fleet.add(node)
    fleet.wait_alive()
    return fleet


def follow_advice(fleet, done):
    """Run the first command that the output suggests."""
    words = shlex.split(re.search(r"(?m)^[^:]+: serfmp rollout (.*)", done.stdout)[1])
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


@pytest.mark.parametrize("keep", [pytest.param(["-keep"], marks=pytest.mark.smoke), []], ids=["desired", "history"])
def test_a_failed_deploy_first_suggests_the_command_that_rolls_it_back(fleet, keep):
    assert fleet.run("web1", "deploy", "v1", "-service=web", "-drain=10ms", *keep).returncode == 0
    fleet.hook("v2", "[ $SERF_SELF_NAME != web2 ] || exit 1")
    failed = fleet.run("web1", "deploy", "v2", "-service=web", "-drain=10ms", *keep)
    assert read_releases(fleet) == "web1:v2:ok web2:v2:failed web3:v1:ok"
    done = follow_advice(fleet, failed)
    assert done.returncode == 0, failed.stdout + done.stdout
    assert read_releases(fleet) == "web1:v1:ok web2:v1:ok web3:v1:ok"
    listed = [json.loads(fleet.run("web3", "-list", name, "-format=json").stdout) for name in ("deploy", "patch")]
    assert [[one["payload"] for one in found["rollouts"]] for found in listed] == [["v1", "v2", "v1"], []]
    assert [one["rollback"] for one in listed[0]["rollouts"]] == [False, False, True]
    assert sorted(fleet.begun("v1")) == ["web1", "web1", "web2", "web2", "web3"]
    assert "120s gate" in done.stdout.splitlines()[0]


def test_every_place_suggests_the_same_rollback_for_a_paused_and_an_aborted_canary(fleet):
    def ask_doctor():
        return run_command(fleet.agents["web3"], "doctor").stdout

    flags, rollback = ["-service=web", "-drain=10ms"], "deploy v2 -rollback"
    assert fleet.run("web1", "deploy", "v1", *flags, "-keep").returncode == 0
    assert fleet.run("web1", "deploy", "v2", *flags, "-keep=false").returncode == 0
    paused = fleet.run("web1", "deploy", "v3", *flags, "-canary=1", "-pause")
    refused, shown = fleet.run("web1", "deploy", "v4", *flags), fleet.run("web2", "-show", "deploy")
    assert re.search(rf"roll back with serfmp rollout -rpc-addr=\S+ {re.escape(rollback)}", ask_doctor())
    aborted = fleet.run("web1", "-abort", "deploy")
    for done in (paused, refused, shown, aborted):
        first, second, *_ = re.findall(r"(?m)^(?:Roll|Or|Continue|Abort).*: serfmp rollout \S+ (.*)", done.stdout)
        assert (first, second) == (rollback, "deploy v1 -rollback"), done.stdout
    assert "v3 failed or was aborted, but is in service on web1" in " ".join(ask_doctor().split())
    assert (follow_advice(fleet, aborted).returncode, sorted(fleet.begun("v2")[3:])) == (0, ["web1"])
    assert "aborted" not in ask_doctor()


def test_the_desired_release_remembers_the_previous_one(fleet):
    for version in ("v1", "v2", "v2"):
        assert fleet.run("web1", "deploy", version, "-service=web", "-drain=0", "-keep").returncode == 0
    assert "The previous one was v1." in fleet.run("web2", "-show", "deploy").stdout
    asked = fleet.run("web2", "deploy", "-rollback").stderr
    assert re.search(r"To undo v2: serfmp rollout \S+ deploy v1 -rollback", asked), asked
    assert fleet.run("web1", "deploy", "v1", "-rollback").returncode == 0
    asked = fleet.run("web1", "deploy", "-rollback").stderr
    assert ("v2, which was rolled back" in asked, "deploy v2" in asked) == (True, False), asked


def test_a_rollback_from_python_passes_a_hung_handler_and_says_how_to_terminate_it(fleet):
    assert fleet.run("web1", "deploy", "v1", "-service=web", "-drain=0", "-keep").returncode == 0
    release = fleet.block("v2")
    hung = fleet.spawn("web1", "deploy", "v2", "-service=web", "-drain=0", "-keep")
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


def test_a_host_that_is_no_target_and_cannot_store_the_release_does_not_keep_a_rollout_open(fleet):
    fleet.add("balancer", tags={})
    fleet.wait_alive()
    assert fleet.run("web1", "deploy", "v2", "-service=web", "-drain=0", "-keep").returncode == 0
    with unwritable(fleet, "balancer"):
        for words in (["v1", "-rollback"], ["v3", "-service=web", "-drain=0", "-keep"]):
            done = fleet.run("web1", "deploy", *words)
            assert (done.returncode, "This is now the desired release" in done.stdout) == (0, True), (
                done.stdout + done.stderr
            )
            assert "balancer did not confirm the desired release" in done.stderr
    assert fleet.run("web1", "deploy", "v3", "-service=web", "-drain=0", "-keep", "-dry-run").returncode == 0


def test_a_rollback_that_no_majority_confirms_is_finished_without_running_again(fleet):
    assert fleet.run("web1", "deploy", "v2", "-service=web", "-drain=0", "-keep").returncode == 0
    with unwritable(fleet, "web2"), unwritable(fleet, "web3"):
        failed = fleet.run("web1", "deploy", "v1", "-rollback")
    assert (failed.returncode, "but that is not confirmed" in failed.stdout) == (1, True), failed.stdout
    assert follow_advice(fleet, failed).returncode == 0
    assert sorted(fleet.begun("v1")) == ["web1", "web2", "web3"]
