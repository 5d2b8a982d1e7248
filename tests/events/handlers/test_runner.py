"""Runs that last long or use all slots of a worker are logged, and the exit of each child process is noticed once."""

from __future__ import annotations

import os
import signal
from collections import Counter
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from serfmp.events.executors.children import EXITS_PER_ITERATION, Children
from serfmp.events.handlers.runner import RunWatch, WatchedRun
from serfmp.process.loop import Loop
from serfmp.system.scripts import Group
from tests.events.samples import invocation
from tests.events.stage import stage_config
from tests.harness.files import lines
from tests.harness.waiting import eventually

if TYPE_CHECKING:
    from pathlib import Path

SLOTS = 4


def script(name: str, started_at: float) -> WatchedRun:
    run = invocation(command="sleep 600", name=name, event="user:deploy")
    return WatchedRun(run, SimpleNamespace(pid=4711), started_at)


def test_the_log_reminds_of_a_run_after_1_5_and_15_minutes() -> None:
    log: list[str] = []
    watch = RunWatch(SLOTS, log.append)
    running = [script("deploy", 101.0), script("", 102.0), script("", 103.0)]
    lines = {}
    for second in range(100, 2000):
        before = len(log)
        watch.check(running, float(second))
        if len(log) > before:
            lines[second] = len(log) - before
    # Checks are 10 s apart. The two runs without a name share a line.
    assert lines == {170: 2, 410: 2, 1010: 2}
    advice = "see: serfmp handlers -verbose"
    assert log[0] == f"Script 'deploy' is still running after 1 min: pid 4711, event 'user:deploy'; {advice}"
    assert (
        log[1]
        == f"Script 'sleep 600' is still running after 1 min: pid 4711, event 'user:deploy' and 1 more run; {advice}"
    )


def test_used_slots_are_logged_once_until_half_of_them_are_free() -> None:
    log: list[str] = []
    watch = RunWatch(SLOTS, log.append)
    running = [script("hung", 0.0)] * SLOTS
    lines = []
    for second, used in enumerate([4, 3, 4, 4, 4, 3, 4, 4, 2, 4, 4]):
        watch.check(running[:used], 1.0 + second)
        lines.append(len(log))
    assert lines == [0, 0, 0, 1, 1, 1, 1, 1, 1, 1, 2]
    assert log[0].startswith(
        "All 4 script slots are in use (the oldest script started 4 s ago): "
        "handlers that are already running cannot start another run"
    )
    assert "'hung' (4)" in log[0]


@pytest.mark.integration
def test_hung_scripts_that_use_all_slots_are_logged_once_and_delay_no_other_handler(stage: Any, tmp_path: Path) -> None:
    hung = [{"on": ["user"], "run": ["sleep", "600"], "order": "none", "concurrency": 64} for _ in range(5)]
    on = stage(stage_config(*cast("list[str]", hung), f"user=echo $SERF_USER_EVENT >> {tmp_path}/quick", workers=1))
    on.user_events(*map(str, range(64)))
    on.until(lambda: on.logged("[WARN]", "All 256 script slots are in use"), "the worker is full")
    on.user_events("more")
    on.until(lambda: lines(tmp_path / "quick")[-1:] == ["more"], "the quick handler runs")
    assert len(on.logged("script slots are in use")) == 1


@pytest.mark.integration
def test_the_exit_of_each_child_is_reported_once() -> None:
    loop = Loop()
    ended: Counter[tuple[int, int]] = Counter()

    def on_exit(pid: int, code: int) -> None:
        ended[pid, code] += 1

    children = Children(loop)
    try:
        held, gate = os.pipe()
        codes = [number % 7 for number in range(2 * EXITS_PER_ITERATION + 5)]
        pids = [_waiting_for(held, code) for code in codes]
        for pid in pids:
            children.watch(Group(pid), partial(on_exit, pid))
        os.close(held)
        loop.call_later(0.01, lambda: None)
        loop.run_once()
        assert not ended
        os.close(gate)  # now they end all at once

        def all_reported() -> bool:
            loop.call_later(0.01, lambda: None)
            loop.run_once()
            return ended.total() >= len(pids)

        eventually(all_reported, 60, "all ends are on_exit", interval_s=0.0)
        assert ended == Counter(zip(pids, codes, strict=True))
    finally:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def _waiting_for(gate: int, code: int) -> int:
    """Start a process that ends with this code when the pipe does."""
    arguments = ["/bin/sh", "-c", "read -r _; exit $0", str(code)]
    return os.posix_spawn("/bin/sh", arguments, dict(os.environ), file_actions=((os.POSIX_SPAWN_DUP2, gate, 0),))
