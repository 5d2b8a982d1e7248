"""What the worker pool buys: concurrent runs of one handler, more workers, and the cost of a run on a crowded host."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from scripts.bench.bench import OURS, SERF, Bench
from scripts.bench.throughput import add_cost, time_scripts, write_handlers
from tests.harness import Agent, eventually
from tests.harness.files import lines

NAMES: Final = 8
"""Number of event names, and the concurrency of the handler that waits."""

WORKERS: Final = {"1 worker": 1, "2 workers": 2, "4 workers": 4}


def measure(bench: Bench) -> None:
    """Measure one handler beside Serf, then eight handlers with each number of workers."""
    table = bench.table()
    for kind in bench.turns(bench.choose(3, short=1)):
        rate, misplaced = _time_waiting_handler(bench, kind)
        table.add("one handler that waits 50 ms: runs a second", kind, rate, at_least=6, times=SERF)
        table.add("one handler that waits 50 ms: runs out of order for their name", kind, misplaced, at_most=0)
    with _idle_processes(bench.choose(2000, short=20)):
        for kind in bench.turns(bench.choose(4, short=1)):
            add_cost(bench, table, kind, "among 2,000 processes")
    table = bench.table(*WORKERS)
    for column in bench.turns(bench.choose(3, short=1), list(WORKERS)):
        scripts, handlers = bench.choose(2000, short=80), write_handlers(bench)
        stuck = [f"user:stuck=exec sleep {600 + number}" for number in range(len(handlers))]
        flags = [f"-workers={WORKERS[column]}"]
        with bench.start(OURS, "node", handlers=handlers + stuck, log_level="DEBUG", extra=flags) as agent:
            seconds = time_scripts(agent, scripts // len(handlers), scripts)
            table.add("eight handlers: scripts a second", column, scripts / seconds)
            table.add("runs of eight handlers that a worker's crash interrupts", column, _crash_worker(agent, stuck))


def _time_waiting_handler(bench: Bench, kind: str) -> tuple[float, int]:
    """Return the runs a second, and how many did not follow the previous event of their name."""
    log, events = bench.directory / f"ran-{time.monotonic_ns()}", bench.choose(400, short=16)
    script = f'read -r number; sleep 0.05; echo "$SERF_USER_EVENT $number" >> {log}'
    handler = {"on": ["user"], "run": script, "concurrency": NAMES, "order": "event"}
    config = bench.directory / "agent.json"
    config.write_text(json.dumps({"event_handlers": [f"user={script}" if kind == SERF else handler]}), encoding="utf-8")
    with bench.start(kind, "node", extra=[f"-config-file={config}"]) as agent:
        began = time.monotonic()
        for number in range(events):
            agent.event(f"job-{number % NAMES}", b"%d" % (number // NAMES))
        eventually(lambda: len(lines(log)) >= events, 120, "all runs have ended", interval_s=0.01)
        seconds = time.monotonic() - began
    numbers = defaultdict(list)
    for name, word in map(str.split, lines(log)):
        numbers[name].append(int(word))
    return events / seconds, sum(place != number for seen in numbers.values() for place, number in enumerate(seen))


@contextmanager
def _idle_processes(count: int) -> Iterator[None]:
    """Keep processes that wait for the end of a pipe, so that they also exit if the benchmark is killed."""
    line = f"exec 3<&0; for _ in $(seq {count}); do read -r _ <&3 & done; echo; wait"
    with subprocess.Popen(["sh", "-c", line], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        if shell.stdout is None or not shell.stdout.readline():
            raise RuntimeError(f"could not start {count} processes")
        yield


def _crash_worker(agent: Agent, stuck: Sequence[str]) -> int:
    """Kill one worker while these handlers run. Return the number of runs that were interrupted."""
    agent.event("stuck")
    eventually(lambda: agent.log().count("slow, execution") >= len(stuck), 60, "all handlers run")
    os.kill(agent.pids_by_role()["worker"][0], signal.SIGKILL)
    agent.wait_log("was interrupted", 60)
    time.sleep(0.2)  # for the other lines
    return agent.log().count("was interrupted")
