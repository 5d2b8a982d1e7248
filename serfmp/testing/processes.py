"""Finds, suspends and kills the processes of an agent.

A process belongs to an agent if it descends from the agent, or has the agent's ID in `$SERFMP_TEST_AGENT`. Only those
processes are signaled, individually by pid. psutil remembers each process's start time, so a reused pid is not mistaken
for the old process.

A process tree changes while it is read. To catch all of it, stop the root first, because a stopped supervisor starts no
process, and read the tree until no further process is found.
"""

import contextlib
import os
import time
from collections.abc import Collection
from typing import Final

import psutil

MARK: Final = "SERFMP_TEST_AGENT"
"""The environment variable that marks an agent's processes, so that orphans can be found."""

END_S: Final = 60.0
"""Maximum seconds to wait for a killed process to exit."""


def tree(root: psutil.Process) -> list[psutil.Process]:
    """Return a process and its descendants, parents first; nothing if it has exited."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return [root, *root.children(recursive=True)]
    return []


def is_running(process: psutil.Process) -> bool:
    """Return whether a process exists and is not a zombie.

    A zombie with several threads counts as running: its main thread exited, but the others keep its sockets open.
    """
    try:
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.NoSuchProcess:
        return False


def stop_tree(root: psutil.Process) -> list[psutil.Process]:
    """Send SIGSTOP to the whole tree, the root first. Return the stopped processes."""
    stopped: dict[int, psutil.Process] = {}
    while fresh := [process for process in tree(root) if process.pid not in stopped]:
        for process in fresh:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.suspend()
        stopped.update((process.pid, process) for process in fresh)
    return list(stopped.values())


def kill_tree(root: psutil.Process) -> list[psutil.Process]:
    """Send SIGKILL to the whole tree. Return the killed processes. The root's parent must reap the root."""
    killed = stop_tree(root)
    for process in killed:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    return killed


def await_end(killed: Collection[psutil.Process]) -> None:
    """Wait until killed processes have exited. Raise `TimeoutError` after `END_S`."""
    until = time.monotonic() + END_S
    while running := [process.pid for process in killed if is_running(process)]:
        if time.monotonic() >= until:
            raise TimeoutError(f"processes {running} are still running {END_S:g} s after being killed")
        time.sleep(0.005)


def marked(mark: str) -> list[psutil.Process]:
    """Return the running processes whose `MARK` environment variable starts with `mark`.

    Processes that set their title may be missed, because that can overwrite their environment.
    """
    found = []
    for pid in set(psutil.pids()) - {os.getpid()}:
        with contextlib.suppress(OSError, SystemError, psutil.Error):  # SystemError: psutil 7.2.2 on macOS
            if (process := psutil.Process(pid)).environ().get(MARK, "").startswith(mark):
                found.append(process)
    return [process for process in found if is_running(process)]
