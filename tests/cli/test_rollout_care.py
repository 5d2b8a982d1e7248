"""`serfmp rollout` with real services: scope, last instance, stopping, output, restarts and older records."""

import json
import re
import shutil
import signal
import sys

import psutil
import pytest

from serfmp.client import Client
from serfmp.client.rollouts import Rollouts
from serfmp.errors import UserError
from serfmp.system.user import user_at_host
from tests.harness import Launcher, LoopbackAllocator
from tests.harness.agents import ROOT
from tests.harness.commands import LIMIT_S, run_command
from tests.harness.processes import send
from tests.harness.rollouts import Fleet, finish, states
from tests.harness.waiting import eventually

pytestmark = pytest.mark.integration

NOISY = "echo early >&2; echo middle; echo late >&2; touch $TRACE.noisy; sleep 600"
FLAKY = "echo attempt >> $TRACE.flaky; exit 1"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """Start three agents. `a` and `b` have `web`, whose check is rare. `b` also has `cache`, which fails."""
    directory = tmp_path_factory.mktemp("care")
    with LoopbackAllocator() as loopback, Launcher(directory / "agents", loopback) as launch:
        fleet = Fleet(launch, directory / "fleet", profile="lan")
        for node in "ab":
            check = {"run": ["test", "!", "-e", f"{fleet.directory}/broken-{node}"], "every": "1h", "fall": 1}
            services = [{"name": "web", "port": 80, "check": check}]
            services += [{"name": "cache", "port": 81, "check": {"run": "false"}}] if node == "b" else []
            handlers = [{"on": ["rollout:noisy"], "run": NOISY, "retries": 3}] if node == "a" else []
            handlers += [{"on": ["rollout:flaky"], "run": FLAKY, "retries": 3, "backoff": "20s"}]
            (directory / f"{node}.json").write_text(json.dumps({"services": services, "event_handlers": handlers}))
            fleet.add(node, extra=[f"-config-file={directory}/{node}.json"])
        fleet.add("c")
        fleet.wait_alive()
        fleet.hook("bad", f"touch {fleet.directory}/broken-$SERF_SELF_NAME")
        fleet.hook("good", f"rm -f {fleet.directory}/broken-$SERF_SELF_NAME")
        yield fleet


@pytest.fixture(autouse=True)
def _in_service(request):
    if "fleet" in request.fixturenames:
        wait_states(request.getfixturevalue("fleet"), "failing passing passing")


def wait_states(fleet, expected):
    """Wait until `c` sees these states of cache on b, web on a, and web on b."""
    with Client(str(fleet.agents["c"].options.rpc)) as client:
        eventually(lambda: " ".join(one.state for one in client.services()) == expected, LIMIT_S, expected)


@pytest.mark.smoke
def test_a_bad_release_keeps_the_last_instance_and_one_command_rolls_it_back(fleet):
    bad = fleet.run("c", "deploy", "bad", "-service=web", "-drain=10ms", "-gate=300ms", "-max-failures=1")
    assert (bad.returncode, fleet.begun("bad")) == (1, ["a"])
    assert "b has the last passing instance of web" in bad.stderr
    assert " is stopped " in bad.stdout
    assert re.search("a: drained for web.*\n.*serfmp undrain", run_command(fleet.agents["c"], "doctor").stdout)
    assert re.search(rf" bad +stopped .* open +{re.escape(user_at_host())}\n", fleet.run("a", "-list").stdout)
    back = fleet.run("c", "deploy", "good", "-service=web", "-drain=10ms", "-replace", "-format=json")
    assert (states(back), json.loads(back.stdout)["status"]) == ({"a": "ok", "b": "ok"}, "ok")
    fleet.agents["a"].wait_log(f"by {user_at_host()}: ok", LIMIT_S)


def test_the_extra_runs_of_a_rare_check_stop_the_rollout_and_leave_the_canary_in_service(fleet):
    command = fleet.spawn("c", "deploy", "blip", "-service=web", "-drain=0", "-canary=1", "-soak=10m")
    assert any(" a ok " in line for line in iter(command.stdout.readline, ""))
    (fleet.directory / "broken-a").touch()
    assert "a unhealthy" in finish(command).stdout
    with Client(str(fleet.agents["a"].options.rpc)) as client:
        assert [(check.is_passing, bool(check.error)) for check in client.service_report().checks] == [(True, True)]
    assert fleet.begun("blip") == ["a"]
    assert fleet.run("c", "deploy", "good", "-node=a", "-replace").returncode == 0


def test_an_abort_by_name_takes_a_draining_service_back_without_its_handler(fleet):
    command = fleet.spawn("c", "deploy", "wrong", "-service=web", "-node=b", "-drain=10m")
    wait_states(fleet, "failing passing draining")
    aborted = fleet.run("a", "-abort", "deploy", "-format=json")
    assert (aborted.returncode, states(aborted)) == (0, {"b": "skipped"})
    assert (finish(command).returncode, fleet.begun("wrong")) == (1, [])
    wait_states(fleet, "failing passing passing")


def test_the_output_of_a_running_handler_is_in_order_and_a_kill_ends_it_without_a_retry(fleet):
    command = fleet.spawn("c", "noisy", "-node=a", "-format=json")
    eventually((fleet.directory / "trace.noisy").exists, LIMIT_S, "the handler runs")
    expected = "a: early\na: middle\na: late\n"
    eventually(lambda: fleet.run("b", "-show=noisy", "-output").stdout == expected, LIMIT_S, "its output")
    assert fleet.run("b", "-abort=noisy", "-kill").returncode == 0
    assert json.loads(finish(command).stdout)["nodes"][0]["detail"] == "terminated by -kill: late"


def test_an_abort_ends_the_wait_for_a_retry(fleet):
    command = fleet.spawn("c", "flaky", "-node=a", "-format=json")
    attempts = fleet.directory / "trace.flaky"
    eventually(attempts.exists, LIMIT_S, "the first attempt")
    assert fleet.run("b", "-abort=flaky").returncode == 0
    assert (finish(command).returncode, attempts.read_text()) == (1, "attempt\n")


def test_a_name_is_not_called_invalid_while_a_member_that_may_have_its_record_is_gone(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    for node in "ab":
        fleet.add(node)
    fleet.wait_alive()
    fleet.agents["b"].kill()
    eventually(lambda: "it may be on b, " in fleet.run("a", "-show=deploy").stderr, LIMIT_S, "b is named")


def test_a_dry_run_finds_the_nodes_without_the_handler(fleet):
    done = fleet.run("a", "noisy", "-dry-run")
    assert done.returncode == 2
    assert done.stderr.startswith(
        "Problem: b has no handler for rollout:noisy (available: deploy, flaky)\n"
        "Problem: c has no handler for rollout:noisy (available: deploy)\n"
    )


@pytest.mark.linux
def test_a_hangup_stops_the_rollout_like_an_interrupt(fleet):
    release = fleet.block("hangup")
    command = fleet.spawn("c", "deploy", "hangup", "-node=[ac]")
    fleet.wait_begun("hangup", "a")
    command.send_signal(signal.SIGHUP)
    assert any(line.startswith("Stopping") for line in iter(command.stdout.readline, ""))
    release.touch()
    assert (finish(command).returncode, fleet.begun("hangup")) == (3, ["a"])
    assert fleet.run("a", "-resume=deploy", "-output=all").stdout.endswith("a: runs hangup\nc: runs hangup\n")


def test_one_service_is_drained_and_undrained_by_its_name(fleet):
    agent = fleet.agents["b"]
    assert "no service 'webb' (did you mean web?)" in run_command(agent, "drain", "-service=webb").stderr
    assert run_command(agent, "drain", "-service=web", "-reason=disk").stdout.endswith(
        "run serfmp undrain -service=web.\n"
    )
    wait_states(fleet, "failing passing draining")
    listed = json.loads(run_command(agent, "services", "-format=json").stdout)["services"]
    assert [one["drain"] for one in listed] == [None, None, "drained: disk"]
    assert run_command(agent, "undrain", "-service=cache").stdout.startswith("cache on b was not drained")
    assert run_command(agent, "undrain", "-service=web").stdout.startswith("Undrained web on b")


def test_a_rollout_restarts_all_agents_also_the_one_that_it_is_driven_through(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    for node in "ab":
        fleet.add(node)
    fleet.wait_alive()
    done = fleet.run("a", "deploy", "v1", "-node=b", "-restart", "-gate=100ms")
    assert "the agent has not restarted" in done.stdout
    fleet.block("v2")
    imports = tmp_path / "imports"
    with imports.open("w") as errors:
        words = "deploy", "v2", "-restart", "-format=json"
        command = fleet.spawn("a", *words, env={"PYTHONPROFILEIMPORTTIME": "1"}, stderr=errors)
    fleet.wait_begun("v2", "b")
    before = len(imports.read_text())
    fleet.restart("b")
    fleet.wait_begun("v2", "a")
    fleet.restart("a")
    assert states(finish(command)) == {"a": "ok", "b": "ok"}
    # An upgrade would have replaced the files of the command by now.
    packages = re.findall(r"^import time:.*\| +(\w+)", imports.read_text()[before:], re.MULTILINE)
    assert set(packages) <= sys.stdlib_module_names


def test_a_restart_whose_own_agent_does_not_return_says_so_and_is_not_ok(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    agent = fleet.add("a")
    fleet.block("v1")
    command = fleet.spawn("a", "deploy", "v1", "-restart", "-timeout=2s", "-force")
    fleet.wait_begun("v1", "a")
    agent.kill()
    done = finish(command)
    assert (done.returncode, done.stderr.count("lost the connection to the agent; waiting")) == (3, 1)


def test_an_agent_that_has_not_joined_its_cluster_makes_no_plan(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    agent = fleet.add("a", extra=["-retry-join=127.0.0.1:1"])
    with Client(str(agent.options.rpc)) as client, pytest.raises(UserError, match="has not joined its cluster"):
        Rollouts(client).plan("deploy")


def test_the_records_and_drains_of_0_2_0_open(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    shutil.copytree(ROOT / "tests/data/rollouts-0.2.0", fleet.state_dir("a"))
    fleet.state_dir("a").chmod(0o700)
    agent = fleet.add("a", extra=["-event-handler=query:bad=true"])
    with Client(str(agent.options.rpc)) as client:
        rollouts = Rollouts(client)
        assert [(one.task.name, one.status, one.counts) for one in rollouts.list()] == [
            ("deploy", "ok", {"ok": 2}),
            ("bad", "ended", {"failed": 1}),
            ("half", "stopped", {"failed": 1}),
        ]
        assert rollouts.output("bad", "a") == b"broken\n"
        assert [drain.owner for drain in client.service_report().drains] == ["rollout bad", ""]
        assert rollouts.run(rollouts.plan("bad")).outcome == "ok"
        assert [(drain.reason, drain.service) for drain in client.service_report().drains] == [("update", "")]


@pytest.mark.parametrize("service", ["", "web"])
def test_maintenance_mode_is_no_drain_to_warn_about_but_hides_no_drain(launch, tmp_path, service):
    fleet = Fleet(launch, tmp_path / "fleet", extra=["-registration"])
    with Client(str(fleet.add("a").options.rpc)) as client:
        client.begin_maintenance(client.register_service({"name": "web", "port": 80}))
        done = fleet.run("a", "deploy", "v1", "-gate=0")
        assert (done.returncode, "undrain" in done.stderr) == (0, False), done.stderr
        client.drain(service=service)
        assert "a still has web drained" in fleet.run("a", "deploy", "v2", "-gate=0").stderr


def test_a_dry_run_notices_that_a_silent_target_has_failed(launch, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet", profile="lan")
    a, _, hung = map(fleet.add, "abc")
    fleet.wait_alive()
    with Client(str(a.options.rpc)) as client:
        rollouts = Rollouts(client)
        plan = rollouts.plan("deploy", "v1")
        send([psutil.Process(pids[0]) for pids in hung.pids_by_role().values()], signal.SIGSTOP)
        assert (plan.targets, rollouts.check(plan)) == (("a", "b", "c"), ())


@pytest.mark.parametrize("flag", ["-restart", "-keep"])
def test_a_live_rollout_is_never_shown_as_stopped(launch, tmp_path, flag):
    fleet = Fleet(launch, tmp_path / "fleet", profile="lan")
    for node in "abc":
        fleet.add(node)
    fleet.wait_alive()
    release, seen = fleet.block("v1"), []
    with Client(str(fleet.agents["a"].options.rpc)) as client:
        rollouts, command = Rollouts(client), fleet.spawn("a", "deploy", "v1", "-node=[bc]", flag, "-format=json")

        def poll():
            seen.extend(one.status for one in rollouts.list())
            report = rollouts.show("deploy")
            seen.append(report.status)
            return report

        for node in "bc" if flag == "-restart" else "":
            fleet.wait_begun("v1", node)
            fleet.agents[node].kill()
            eventually(lambda node=node: poll().nodes[node].state == "unknown", LIMIT_S, f"{node} is silent")
            fleet.restart(node)
        fleet.wait_begun("v1", "b")
        release.touch()
        eventually(lambda: poll().status == "ok", LIMIT_S, "the rollout is ok")
    assert finish(command).returncode == 0
    assert set(seen) <= {"running", "ok"}
