"""Health checks in real agents: results become tags, whatever happens to handlers, workers and the configuration."""

import json
import os
import signal
import socket
from contextlib import suppress

import pytest

from serfmp.services.worker.checks import RESULT_TIME
from tests.events.stage import process_is_there
from tests.harness.commands import run_command
from tests.harness.files import lines
from tests.harness.waiting import eventually

pytestmark = pytest.mark.integration

QUICK = {"every": "100ms", "timeout": "30s", "hold": 0}


def service(name, port=80, **check):
    return {"name": name, "port": port, "check": QUICK | check}


def write(tmp_path, *services, **settings):
    (tmp_path / "agent.json").write_text(json.dumps({"services": services, **settings}))
    return [f"-config-file={tmp_path}/agent.json"]


def wait_services(agent, node="a", **expected):
    def are_shown():
        tags = agent.members()[node].tags
        return {key[4:]: value for key, value in tags.items() if key.startswith("svc.")} == expected

    eventually(are_shown, 60, f"{agent!r} shows the services {expected}", ignoring=(KeyError,))


@pytest.mark.interop
def test_serf_sees_a_service_fail_and_return(launch):
    serf = launch.serf("b")
    address = launch.options("unused").bind
    with socket.create_server((address.host, 0)) as listener:
        port = listener.getsockname()[1]
        agent = launch.serfmp("a", bind=address, join=[serf], extra=[f"-service=db:{port}"])
        wait_services(serf, db=str(port))
    wait_services(serf, db=f"{port}:down")
    agent.wait_log(f"Service 'db' is failing: connect to {address.host}:{port}: connection refused", 60)
    with socket.create_server((address.host, port)):
        wait_services(serf, db=str(port))


@pytest.mark.smoke
def test_a_command_knows_its_service_and_only_changes_are_logged(launch, tmp_path):
    seen, healthy = tmp_path / "seen", tmp_path / "healthy"
    command = f"echo $SERF_EVENT $SERF_SERVICE_NAME $SERF_SERVICE_ADDRESS:$SERF_SERVICE_PORT [$A_TOKEN] >> {seen}"
    check = service("web", run=f"{command}; echo not ready; test -e {healthy}")
    agent = launch.serfmp("a", extra=write(tmp_path, check, {"name": "plain", "port": 1}), env={"A_TOKEN": "x"})
    eventually(lambda: len(lines(seen)) > 5, 60, "the check has run several times")
    wait_services(agent, web="80:down", plain="1")
    assert lines(seen)[0] == f"check web {agent.bind.host}:80 []"
    healthy.touch()
    wait_services(agent, web="80", plain="1")
    agent.wait_log("is passing", 60)
    assert [line.partition("agent: ")[2] for line in agent.log().splitlines() if "web'" in line] == [
        "Service 'web' is failing: exit status 1 (output: not ready)",
        "Service 'web' is passing",
    ]


def test_the_wait_for_the_output_of_a_background_process_is_no_timeout(launch, tmp_path):
    check = service("web", run="sleep 2 & exit 0", timeout="400ms")
    wait_services(launch.serfmp("a", extra=write(tmp_path, check)), web="80")


def test_hung_checks_fail_never_overlap_and_delay_no_other(launch, tmp_path):
    pids, overlaps = tmp_path / "pids", tmp_path / "overlaps"
    earlier = f"for pid in $(cat {pids}); do kill -0 $pid && echo $pid >> {overlaps}; done 2> /dev/null"
    hung = service("hung", run=f"trap '' TERM; {earlier}; echo $$ >> {pids}; exec sleep 600", timeout="300ms")
    pids.touch()
    address = launch.options("unused").bind
    with socket.create_server((address.host, 0)) as silent:
        port = silent.getsockname()[1]
        services = (hung, service("mute", port, http="/", timeout="200ms"), service("fine", run="true"))
        agent = launch.serfmp("a", bind=address, extra=write(tmp_path, *services))
        agent.wait_log("Service 'hung' is failing: timed out after 0.3 s", 60)
        agent.wait_log("Service 'mute' is failing: timed out after 0.2 s: no complete response from", 60)
    eventually(lambda: len(lines(pids)) >= 3, 60, "the hung check has been killed twice")
    wait_services(agent, hung="80:down", mute=f"{port}:down", fine="80")
    assert lines(overlaps) == []
    assert "Script '" not in agent.log()


def test_a_check_runs_while_handlers_use_every_slot(launch, tmp_path):
    hung = {"on": ["user"], "run": ["sleep", "600"], "order": "none", "concurrency": 64}
    single = {"on": ["user:last"], "run": ["sleep", "600"]}
    check = service("web", run=f"test -e {tmp_path}/healthy")
    agent = launch.serfmp("a", extra=write(tmp_path, check, workers=1, event_handlers=[hung] * 4 + [single] * 64))
    for name in ["e"] * 64:
        agent.event(name)
    eventually(lambda: len(agent.pids_by_role().get("other", ())) >= 256, 60, "the ordinary slots are used")
    agent.event("last")
    eventually(lambda: len(agent.pids_by_role().get("other", ())) >= 320, 60, "the reserved slots are used")
    (tmp_path / "healthy").touch()
    wait_services(agent, web="80")


def test_a_reload_adds_changes_and_removes_services(launch, tmp_path):
    agent = launch.serfmp("a", extra=write(tmp_path))
    assert not [role for role in agent.pids_by_role() if role.startswith("worker")]

    def reload(*services):
        write(tmp_path, *services)
        return run_command(agent, "reload")

    hung = service("old", run=f"echo $$ > {tmp_path}/pid; exec sleep 600", timeout="1h")
    assert reload(service("web", run="true"), service("db", run="true"), hung).returncode == 0
    wait_services(agent, web="80", db="80", old="80:down")
    (pid,) = eventually(lambda: lines(tmp_path / "pid"), 60, "the check runs")
    assert reload(service("web", run="true", rise=0)).returncode == 1
    # With another command, `web` needs 100 failures. With another port, `db` is a new service, which needs one.
    failing = f"echo >> {tmp_path}/$SERF_SERVICE_NAME; false"
    slow = {"run": failing, "fall": 100, "every": "1h"}
    assert reload(service("web", **slow), service("db", 81, **slow)).returncode == 0
    eventually(
        lambda: lines(tmp_path / "web") and not process_is_there(int(pid)), 60, "the new checks have replaced all"
    )
    agent.wait_log("Service 'db' is failing", 60)
    wait_services(agent, web="80", db="81:down")


def test_a_killed_worker_changes_no_tag_and_one_without_results_loses_its_services(launch, tmp_path):
    runs, hangs = tmp_path / "runs", tmp_path / "hangs"
    check = service("web", run=f"echo $PPID >> {runs}; if test -e {hangs}; then exec sleep 600; fi", timeout="1h")
    agent = launch.serfmp("a", extra=write(tmp_path, check))
    wait_services(agent, web="80")
    agent.wait_log("EventMemberUpdate", 60)

    def replace_worker(number):
        old = lines(runs)[-1]
        with suppress(ProcessLookupError):
            os.kill(int(old), number)
        eventually(lambda: lines(runs)[-1] != old, 60, "the next worker runs the check")

    replace_worker(signal.SIGKILL)
    eventually(lambda: agent.log().count("is passing") == 2, 60, "the next worker has a result")
    assert agent.log().count("EventMemberUpdate") == 1
    hangs.touch()
    replace_worker(signal.SIGSTOP)
    eventually(lambda: agent.members()["a"].tags["svc.web"] == "80:down", RESULT_TIME + 60, "the lease has ended")


def test_a_running_check_does_not_delay_the_end_of_the_agent(launch, tmp_path):
    check = service("web", run=f"echo $$ > {tmp_path}/pid; exec sleep 600", timeout="1h")
    agent = launch.serfmp("a", extra=write(tmp_path, check, script_grace="10m"))
    eventually(lambda: lines(tmp_path / "pid"), 60, "the check runs")
    agent.leave()
    assert agent.wait_exit(60) == 0
    assert agent.left_over() == []


def results(agent):
    report = json.loads(run_command(agent, "top", "-once", "-format=json").stdout)
    return {row["check"]: row for row in report["checks"]}


def test_each_check_of_a_service_has_its_result_and_no_output_has_its_headers(launch, tmp_path):
    address = launch.options("unused").bind
    with socket.create_server((address.host, 0)) as listener:
        port = listener.getsockname()[1]
        first, secret = {"tcp": port}, {"http": "/", "headers": {"Authorization": "Bearer s3cr3t"}}
        flags = write(tmp_path, {"name": "web", "port": 1, "checks": [first, secret, secret]})
        agent = launch.serfmp("a", bind=address, extra=flags)
        agent.wait_log("Service 'web' is failing: http / (2): connect to", 60)
        expected = {f"tcp :{port}": True, "http /": False, "http / (2)": False}
        eventually(lambda: {text: row["is_passing"] for text, row in results(agent).items()} == expected, 60, "all ran")
        wait_services(agent, web="1:down")
        outputs = [
            run_command(agent, *words)
            for words in (["config", "show"], ["config", "show", "-format=json"], ["services"])
        ]
        assert "Authorization" in outputs[1].stdout
        write(tmp_path, {"name": "web", "port": 1, "checks": [first]})
        outputs.append(run_command(agent, "reload"))
        wait_services(agent, web="1")
    assert "s3cr3t" not in agent.log() + "".join(output.stdout + output.stderr for output in outputs)


def test_follow_ups_do_not_wait_for_the_period_unless_the_check_sets_fall(launch, tmp_path):
    address = launch.options("unused").bind

    def configure(port, every):
        checks = {"quick": {"tcp": True, "every": every}, "slow": {"tcp": True, "every": every, "fall": 3}}
        return write(tmp_path, *({"name": name, "port": port, "check": check} for name, check in checks.items()))

    with socket.create_server((address.host, 0)) as listener:
        port = listener.getsockname()[1]
        agent = launch.serfmp("a", bind=address, extra=configure(port, "1h"))
        wait_services(agent, quick=str(port), slow=str(port))
    configure(port, "2h")  # a changed check runs at once
    run_command(agent, "reload")
    wait_services(agent, quick=f"{port}:down", slow=str(port))
    with socket.create_server((address.host, port)):
        configure(port, "3h")
        run_command(agent, "reload")
        wait_services(agent, quick=str(port), slow=str(port))


@pytest.mark.parametrize("cause", ["the other fails", "undrain"])
def test_a_hold_needs_another_passing_instance_and_ends_with_undrain(launch, tmp_path, cause):
    def start(node, **options):
        (tmp_path / node).touch()
        check = service("web", run=f"test -e {tmp_path}/{node}", hold="1h", rise=1, fall=1)
        return launch.serfmp(node, extra=write(tmp_path, check), **options)

    other = start("b")
    agent = start("a", join=[other])
    wait_services(agent, "b", web="80")
    for down_since_by_name in 1, 2:
        eventually(
            lambda down_since_by_name=down_since_by_name: agent.log().count("is passing") == down_since_by_name,
            60,
            "the service passes",
        )
        (tmp_path / "a").unlink()
        eventually(
            lambda down_since_by_name=down_since_by_name: agent.log().count("is failing") == down_since_by_name,
            60,
            "the service fails",
        )
        (tmp_path / "a").touch()
    assert "holding it down for 10 s" in agent.log()
    if cause == "undrain":
        run_command(agent, "undrain")
    else:
        (tmp_path / "b").unlink()
    eventually(lambda: agent.log().count("is passing") == 3, 60, "the service passes again")
    (tmp_path / "a").unlink()
    eventually(lambda: agent.log().count("is failing") == 3, 60, "the service fails a third time")
    assert agent.log().count("holding it down") == 1
