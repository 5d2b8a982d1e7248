"""All processes end with a killed supervisor, even stopped and stuck ones, and the agent can start again."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.events.stage import process_is_there
from tests.harness import Agent, Launcher, eventually, processes
from tests.harness.faults import Fault, environment, inject

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0

ROOT = Path(__file__).resolve().parent.parent.parent

BUSY_S = 0.1
"""Processor time after which a process that shall be stuck is."""


def stop(process: psutil.Process) -> None:
    process.suspend()
    eventually(lambda: process.status() == psutil.STATUS_STOPPED, DEADLINE_S, "it is stopped")


def make_deaf(agent: Agent, fault: str, directory: Path) -> None:
    """Stop or block all children, so that they do not notice the end of the supervisor."""
    roles = agent.pids_by_role()
    os.kill(agent.pid, signal.SIGSTOP)  # its watchdog would kill them
    children = [
        psutil.Process(pid) for role, pids in roles.items() if role not in {"supervisor", "other"} for pid in pids
    ]
    assert len(children) == 4, "gossip, detector, rpc and one worker"
    for child in children:
        if fault == "stopped":
            stop(child)
        else:
            used = child.cpu_times().user
            inject(Fault.SPIN, child.pid, directory)
            eventually(lambda child=child, used=used: child.cpu_times().user > used + BUSY_S, DEADLINE_S, "it is stuck")  # type: ignore[misc]


@pytest.mark.parametrize("fault", ["well", "stopped", "stuck"])
def test_children_and_scripts_end_with_a_killed_supervisor(launch: Launcher, tmp_path: Path, fault: str) -> None:
    note = tmp_path / "pid"
    handlers = [f"user=sleep 600 & echo $$ $! > {note}.new; mv {note}.new {note}; wait"]
    snapshot = f"-snapshot={tmp_path / 'snapshot'}"
    agent = launch.serfmp("one", handlers=handlers, extra=[snapshot], env=environment(tmp_path))
    agent.event("x")
    eventually(note.exists, DEADLINE_S, "the script runs")
    pids = [int(word) for word in note.read_text().split()]
    pids += [pid for role, pids in agent.pids_by_role().items() for pid in pids]
    if fault != "well":
        make_deaf(agent, fault, tmp_path)
    os.kill(agent.pid, signal.SIGKILL)
    eventually(lambda: not list(filter(process_is_there, pids)), DEADLINE_S, "everything has ended")
    options = agent.options
    again = launch.serfmp("one", bind=options.bind, rpc=options.rpc, extra=[snapshot, f"-runtime-dir={runtime(agent)}"])
    assert again.statuses() == {"one": "alive"}


def runtime(agent: Agent) -> str:
    """Return the agent's runtime directory."""
    return next(word.partition("=")[2] for word in agent.command if word.startswith("-runtime-dir="))


FORKS_ONLY = """
import signal, socket
from serfmp.process.child import run
from serfmp.system.children import start_fork
ours, theirs = socket.socketpair()
print(start_fork(lambda: run(theirs.fileno())).pid, flush=True)
signal.pause()
"""
"""A supervisor that never comes to send a child its first frame."""


@pytest.mark.linux
def test_a_child_without_its_first_frame_ends_with_the_supervisor() -> None:
    with subprocess.Popen([sys.executable, "-c", FORKS_ONLY], cwd=ROOT, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        child = psutil.Process(int(parent.stdout.readline()))
        try:
            assert child.is_running()
            parent.kill()
            eventually(lambda: not process_is_there(child.pid), DEADLINE_S, "the child is gone")
        finally:
            if child.is_running():
                child.kill()


HAS_A_WORKER = """
import os, signal
from serfmp.system.children import end_with, start_fork

def work():
    signal.pthread_sigmask(signal.SIG_SETMASK, set())
    end_with(os.getppid(), lambda: print("cleaned up", flush=True))
    print(os.getpid(), flush=True)
    while True:
        signal.pause()

start_fork(work)
signal.pause()
"""


@pytest.mark.linux
def test_a_stopped_worker_cleans_up_although_its_process_group_lives_on() -> None:
    # The kernel continues the processes of a group that becomes orphaned. This one is in the group of the tests.
    with subprocess.Popen([sys.executable, "-c", HAS_A_WORKER], cwd=ROOT, stdout=subprocess.PIPE, text=True) as parent:
        worker = psutil.Process(int(parent.stdout.readline()))
        try:
            stop(worker)
            parent.kill()
            eventually(lambda: not process_is_there(worker.pid), DEADLINE_S, "the worker is gone")
            assert parent.stdout.read() == "cleaned up\n"
        finally:
            processes.send([worker], signal.SIGKILL)
