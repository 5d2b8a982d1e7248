"""A request waits for a process that starts, and a refusal names its reason."""

import json
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest

from serfmp.agent.child_process import Process, ProcessState
from serfmp.agent.request_router import WAITING_LIMIT, RequestRouter
from serfmp.agent.restart_policy import RESTART_BUDGET
from serfmp.client import Client
from serfmp.process.loop import Loop
from tests.harness import eventually

DEADLINE_S = 60.0
EXEC = "-start-method=exec"
"""A new interpreter takes long enough to start that a request arrives meanwhile."""


def write_handlers(directory, *names):
    """Write a configuration whose handlers append a line to a file with their name. Return its flag."""
    handlers = [{"name": name, "on": [f"user:{name}"], "run": f"echo >> {directory / name}"} for name in names]
    (directory / "agent.json").write_text(json.dumps({"event_handlers": handlers}))
    return f"-config-file={directory / 'agent.json'}"


def wait_for_runs(client, number):
    eventually(lambda: sum(handler.ended for handler in client.handlers()) == number, DEADLINE_S, "the runs have ended")


@pytest.mark.integration
def test_requests_wait_for_a_worker_that_is_restarted(launch, tmp_path, loopback):
    service = f"-service=web:{loopback.endpoint().port}"
    agent = launch.serfmp("one", extra=[write_handlers(tmp_path, "deploy"), service, EXEC])
    with Client(str(agent.options.rpc)) as client:
        os.kill(agent.pids_by_role()["worker"][0], signal.SIGKILL)
        report = client.service_report()
        assert (report.checks_error, len(report.checks)) == ("", 1)
        os.kill(agent.pids_by_role()["worker"][0], signal.SIGKILL)
        client.run_handler("deploy")
        wait_for_runs(client, 1)
    assert (tmp_path / "deploy").read_text() == "\n"


@pytest.mark.integration
def test_a_request_that_a_worker_has_not_begun_goes_to_its_successor(launch, tmp_path):
    agent = launch.serfmp("one", extra=[write_handlers(tmp_path, "deploy")])
    worker = psutil.Process(agent.pids_by_role()["worker"][0])
    worker.suspend()
    with Client(str(agent.options.rpc)) as client, ThreadPoolExecutor(1) as pool:
        run = pool.submit(client.run_handler, "deploy")
        agent.wait_log("Run of handler 'deploy' requested", DEADLINE_S)
        with suppress(psutil.NoSuchProcess):  # the watchdog was faster
            worker.kill()
        run.result(DEADLINE_S)
        wait_for_runs(client, 1)
    assert (tmp_path / "deploy").read_text() == "\n"


@pytest.mark.integration
def test_a_handler_can_be_run_as_soon_as_the_agent_lists_it(launch, tmp_path):
    """The first two handlers get new workers, the others go to running ones."""
    agent = launch.serfmp("one", extra=[write_handlers(tmp_path), EXEC])
    names = []
    with Client(str(agent.options.rpc)) as client:
        for number in range(6):
            names.append(f"h{number}")
            write_handlers(tmp_path, *names)
            assert client.reload().ok
            client.run_handler(names[-1])
        wait_for_runs(client, len(names))


@pytest.mark.integration
def test_a_reload_waits_for_the_end_of_the_start(launch, tmp_path, loopback):
    other, silent = launch.serfmp("other"), loopback.endpoint()
    # The join ends only when the silent seed has had its time.
    with socket.create_server((silent.host, silent.port)):
        options = {"join": [str(silent), other], "extra": [write_handlers(tmp_path)], "profile": "lan"}
        agent = launch.serfmp("one", wait=False, **options).wait_answering()
        with Client(str(agent.options.rpc)) as client:
            assert client.reload().ok


class Routing:
    """A router with the entry of one worker, which has no process. `errors` has the errors of the answers."""

    def __init__(self, state):
        self.worker = Process("worker", 0, 0, {})
        self.worker.state, self.worker.last_end = state, "signal SIGKILL"
        self.router = RequestRouter(Loop(), [self.worker])
        self.errors = []

    def send(self, name="worker-0"):
        self.router.send(name, "RunHandler", None, lambda _value, error: self.errors.append(error), lambda: None)


def test_a_request_that_was_begun_is_not_repeated():
    routing = Routing(ProcessState.SERVING)
    routing.send()
    routing.send()
    routing.router.handle_begun(1)
    routing.worker.state = ProcessState.ENDED
    routing.router.handle_end(routing.worker)
    assert routing.errors == ["worker-0 exited before responding (signal SIGKILL)"]


def test_no_request_waits_for_a_process_that_keeps_failing():
    routing = Routing(ProcessState.ENDED)
    routing.worker.quick_crashes = RESTART_BUDGET + 1
    routing.send()
    assert routing.errors == ["worker-0 keeps failing at startup (signal SIGKILL); see the agent's log"]


def test_a_limited_number_of_requests_waits_also_for_a_worker_that_is_not_in_the_table_yet():
    routing = Routing(ProcessState.SERVING)
    for _ in range(WAITING_LIMIT + 1):
        routing.send("worker-1")
    assert routing.errors == ["worker-1 is still starting, and its request queue is full; try again"]
