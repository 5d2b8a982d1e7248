"""A worker's calls to real task servers, without root or systemd (docs/reference/running.md#tasks).

The servers keep their files in the test's directory. Their tasks are the programs in /bin, which only root can modify,
so the task `sh` runs the payload of its event as a script.
"""

import socket
import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from serfmp.config.handlers import parse_handlers
from serfmp.config.settings import AgentConfig
from serfmp.events.executors import StartError, task
from serfmp.events.executors.task import FollowedTask, TaskExecutor, TaskRun
from serfmp.events.handlers.invocation import Job, create_cause, create_invocation
from serfmp.events.handlers.results import Disposition
from serfmp.model.events import UserEventReceived
from serfmp.process.loop import Loop
from serfmp.system.task_calls import VARIABLE_LIMIT, Call
from tests.harness import eventually

pytestmark = [pytest.mark.integration, pytest.mark.smoke, pytest.mark.linux]

SERVER = """
import pathlib
from serfmp.system import task_calls, task_records
task_calls.DIRECTORY = "/bin"
for name, path in list(vars(task_records).items()):
    if isinstance(path, pathlib.Path):
        setattr(task_records, name, pathlib.Path("_".join(path.parts[1:])).absolute())
from serfmp.system.task_server import serve
serve()
"""


class Host:
    """Plays a worker, and systemd, which starts a server for each connection."""

    def __init__(self, listener, cleanup):
        self._listener, self._cleanup, self.results = listener, cleanup, {}
        self.child = SimpleNamespace(loop=Loop(), config=AgentConfig("own"), log=print)
        self.child.loop.add(listener, self._accept)

    def _accept(self, _events):
        with self._listener.accept()[0] as connection:
            server = self._cleanup.enter_context(subprocess.Popen([sys.executable, "-c", SERVER], stdin=connection))
        self._cleanup.callback(server.terminate)

    def start(self, run_id, script="", event_name="x", **options):
        (spec,) = parse_handlers([{"on": ["user"], "task": "sh", "grace": 60} | options])
        job = Job(
            UserEventReceived(1, 1, event_name, script.encode(), coalesce=False),
            print,
            {"SERF_ROLLOUT_ID": run_id},
            run_id=run_id,
        )
        invocation = create_invocation(1, spec, job.event, create_cause(job))
        return TaskExecutor(self.child).start(invocation, lambda result: self.results.update({run_id: result}))

    def follow(self, run_id):
        return FollowedTask(self.child, "sh", run_id, 1000, lambda result: self.results.update({run_id: result}))

    def until(self, condition, what):
        eventually(lambda: self.child.loop.skip_wait() or self.child.loop.run_once() or condition(), 60, what)

    def take_result(self, run_id):
        self.until(lambda: run_id in self.results, f"{run_id} has ended")
        return self.results.pop(run_id)


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(task, "SOCKET", "tasks.socket")
    with socket.socket(socket.AF_UNIX) as listener, ExitStack() as cleanup:
        listener.bind("tasks.socket")
        listener.listen()
        yield Host(listener, cleanup)


def test_runs_of_a_task_take_turns_and_report_their_output_and_exit_status(host, tmp_path):
    first = host.start("first", "until [ -e go ]; do sleep 0.05; done; echo out; echo err >&2; touch done; exit 3")
    host.until(lambda: first.pid, "the first run has started")
    second = host.start("second", "ls done")
    host.until(lambda: b"waiting for an earlier run" in second.progress().errors, "the second run waits")
    (tmp_path / "go").touch()
    result = host.take_result("first")
    assert (result.reason, result.output, result.errors) == ("exit status 3", b"out\n", b"err\n")
    result = host.take_result("second")
    assert (result.reason, result.output) == ("", b"done\n")


def test_a_task_survives_its_agent_and_the_next_agent_can_stop_it(host):
    run = host.start("upgrade", "exec 2>&-; trap 'echo cleanup; exit 0' TERM; echo ready; while :; do sleep 0.05; done")
    host.until(lambda: run.progress().output, "the task is ready")
    run.detach()
    assert host.take_result("upgrade").disposition is Disposition.DETACHED
    followed = host.follow("upgrade")
    host.until(lambda: followed.pid == run.pid, "the next agent has found the task")
    followed.stop("was aborted")
    result = host.take_result("upgrade")
    assert (result.reason, result.output) == ("signal: terminated", b"ready\ncleanup\n")


def test_a_stop_cancels_a_call_that_waits_for_its_turn_and_it_never_runs(host, tmp_path):
    first = host.start("first", "until [ -e go ]; do sleep 0.05; done")
    host.until(lambda: first.pid, "the first run has started")
    waiting = host.start("", "touch ran")
    host.until(lambda: b"waiting for an earlier run" in waiting.progress().errors, "the second run waits")
    waiting.detach()
    assert host.take_result("").disposition is Disposition.CANCELLED
    (tmp_path / "go").touch()
    host.start("last", "ls")
    assert b"ran" not in host.take_result("last").output.split()
    assert host.take_result("first").code == 0


def test_a_stop_does_not_cancel_a_call_whose_task_has_just_begun(host, tmp_path):
    first = host.start("first", "until [ -e go ]; do sleep 0.05; done")
    host.until(lambda: first.pid, "the first run has started")
    waiting = host.start("", "touch began; until [ -e end ]; do sleep 0.05; done")
    host.until(lambda: b"waiting for an earlier run" in waiting.progress().errors, "the second run waits")
    (tmp_path / "go").touch()
    eventually((tmp_path / "began").exists, 60, "the task has begun, unnoticed by the worker")
    waiting.detach()
    assert host.take_result("").disposition is Disposition.DETACHED
    (tmp_path / "end").touch()
    assert host.take_result("first").code == 0


def test_a_missing_task_or_server_fails_the_run(host, tmp_path):
    host.start("missing", task="no-such-task")
    assert "no-such-task: no such file" in host.take_result("missing").reason.lower()
    (tmp_path / "tasks.socket").unlink()
    with pytest.raises(StartError, match=r"tasks require the serfmp-tasks\.socket unit"):
        host.start("unserved")


@pytest.mark.parametrize(("name", "passed"), [("$(x) \udcff", b"SERF_USER_EVENT=$(x) \xff\n"), ("a\0b", b"")])
def test_a_task_is_told_its_event_but_no_tag(host, name, passed):
    host.child.config = AgentConfig("own", tags={"role": "web"})
    host.start("r1", "env | grep -a ^SERF_ | sort", name)
    expected = b"SERF_EVENT=user\nSERF_ROLLOUT_ID=r1\nSERF_SELF_NAME=own\n%sSERF_USER_LTIME=1\n"
    assert host.take_result("r1").output == expected % passed


def test_the_root_side_refuses_other_names_long_values_and_nul_bytes(host, tmp_path):
    names = "LD_PRELOAD PATH BASH_ENV BASH_FUNC_ls%% SERF_TAG_ROLE SERF_SELF_ROLE SERF_RPC_ADDR SERF_EVENT=x serf_event"
    wrong = [{name: b"x"} for name in names.split()]
    wrong += [{"SERF_USER_EVENT": b"x" * (VARIABLE_LIMIT + 1)}, {"SERF_VALUE_KEY": b"a\0b"}]

    def call(variables):
        request = Call("sh", b"touch ran", variables={"SERF_EVENT": b"user"} | variables)
        TaskRun(host.child, "sh", request, 100, lambda result: host.results.update(call=result))
        return host.take_result("call").reason

    for variables in wrong:
        assert next(iter(variables)) in call(variables)
        assert not (tmp_path / "ran").exists()
    assert call({"SERF_USER_EVENT": b"x" * VARIABLE_LIMIT}) == ""
    assert (tmp_path / "ran").exists()
