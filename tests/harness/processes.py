"""Finds, stops, continues and kills the processes of an agent.

Only processes below the agent's own process, or with its mark in their environment, are touched, each by its id. psutil
remembers when a process began, so a process id that was used again is not mistaken for the old process.

A process tree changes while it is read. To catch all of it, stop the root first, because a stopped supervisor starts no
process, and read the tree until no further process is found.
"""

import contextlib
import os
import re
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

import psutil

MARK = "SERFMP_TEST_AGENT"
"""Environment variable with the agent's mark, by which processes are found that outlived their parents."""

ROLES = ("supervisor", "gossip", "rpc", "detector", "worker", "logger", "mdns", "discovery")

_ROLE_IN_TITLE = re.compile(rf"serfmp: ({'|'.join(ROLES)})")


def tree(root: psutil.Process) -> list[psutil.Process]:
    """Return a process and its descendants, parents first; nothing if it has ended."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return [root, *root.children(recursive=True)]
    return []


def is_running(process: psutil.Process) -> bool:
    """Return whether a process exists and is not a zombie.

    A zombie with several threads still runs: the first thread has ended, and the others have its sockets open.
    """
    try:
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.NoSuchProcess:
        return False


def send(processes: Iterable[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to each process that still exists."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[None]:
    """Stop a process inside the block. Its agent may kill and replace it meanwhile."""
    process = psutil.Process(pid)
    process.suspend()
    try:
        yield
    finally:
        send([process], signal.SIGCONT)


def stop_tree(root: psutil.Process) -> list[psutil.Process]:
    """Send SIGSTOP to the whole tree, the root first. Return the stopped processes."""
    stopped: dict[int, psutil.Process] = {}
    while fresh := [process for process in tree(root) if process.pid not in stopped]:
        send(fresh, signal.SIGSTOP)
        stopped.update((process.pid, process) for process in fresh)
    return list(stopped.values())


def kill_tree(root: psutil.Process) -> list[psutil.Process]:
    """Send SIGKILL to the whole tree. Return the killed processes. The parent of the root must wait for it."""
    killed = stop_tree(root)
    send(killed, signal.SIGKILL)
    return killed


def marked(mark: str) -> list[psutil.Process]:
    """Return all processes with this mark in their environment, except those that overwrote it with a title."""
    wanted = f"{MARK}={mark}".encode()
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        with contextlib.suppress(OSError, psutil.NoSuchProcess):
            if wanted in (entry / "environ").read_bytes().split(b"\0"):
                found.append(psutil.Process(int(entry.name)))
    return [process for process in found if is_running(process)]


def role_of(process: psutil.Process) -> str | None:
    """Return the role in a title such as `serfmp: gossip (NODE)`, or None for other processes.

    A script that is starting still has the title of its worker, but is no child of the supervisor.
    """
    with contextlib.suppress(psutil.Error):
        parent = process.parent()
        if parent is not None and _ROLE_IN_TITLE.match(" ".join(parent.cmdline())):
            return None
        # A title replaces the whole command line, which psutil may or may not split at its blanks.
        named = _ROLE_IN_TITLE.match(" ".join(process.cmdline()))
        return named[1] if named else None
    return None
