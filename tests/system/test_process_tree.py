"""The children of a process are found, whichever of its threads has started them."""

import os
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from serfmp.system.process_tree import list_children, list_tree
from tests.harness import eventually

pytestmark = pytest.mark.integration

PARENT = """import subprocess, sys, threading
def start(depth):
    subprocess.run([sys.executable, "-S", "-c", sys.argv[1], sys.argv[1], str(depth)], check=False)
if depth := int(sys.argv[2]):
    threading.Thread(target=start, args=(depth - 1,)).start()
    start(0)
sys.stdin.read()
"""
"""Starts one child in another thread, and one in the main thread. All of them wait for the end of standard input."""


def test_the_tree_has_the_children_of_all_threads_and_parents_come_first():
    with subprocess.Popen([sys.executable, "-S", "-c", PARENT, PARENT, "2"], stdin=subprocess.PIPE) as process:
        root = psutil.Process(process.pid)

        def count_programs():  # on Windows, a launcher may be the parent of each interpreter
            with suppress(psutil.Error):
                return sum(not child.children() for child in root.children(recursive=True))

        eventually(lambda: count_programs() == 3, 60, "all descendants have started")
        tree = list_tree(process.pid)
        assert set(tree) == {process.pid, *(child.pid for child in root.children(recursive=True))}
        assert all(tree.index(psutil.Process(pid).ppid()) < tree.index(pid) for pid in tree[1:])
        assert process.pid in list_children(os.getpid())
    assert list_children(process.pid) == []
