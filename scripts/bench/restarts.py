"""What a host's handler misses while its agent is restarted again and again under a steady load of events."""

from __future__ import annotations

import signal
import time
from itertools import pairwise
from typing import Final

from scripts.bench.bench import Bench
from scripts.bench.table import Table
from tests.harness.cluster import wait_alive
from tests.harness.files import lines
from tests.harness.load import Repeater

RATE: Final = 4
"""Events a second."""

RUN_S: Final = 0.2
"""Seconds that the handler takes, so that most restarts find it running or behind."""

LAST_S: Final = 30.0
"""Maximum seconds for the handler to reach the last event."""


def measure(bench: Bench) -> None:
    """Restart one of three agents of each kind, as its service manager would."""
    table = bench.table()
    for kind in bench.turns(bench.choose(3, short=1)):
        _observe(bench, table, kind)


def _observe(bench: Bench, table: Table, kind: str) -> None:
    directory = bench.directory / str(time.monotonic_ns())
    directory.mkdir()
    peers = bench.cluster(kind, 2)
    options = {
        "join": peers,
        "handlers": [f"user:numbered=read -r number; sleep {RUN_S}; echo $number >> {directory}/ran"],
        "extra": [f"-snapshot={directory}/snapshot"],
        "env": {"SERFMP_RESTART_ON_SIGTERM": "1"},
    }
    host = bench.start(kind, "host", **options)
    wait_alive([*peers, host])
    sender, sent = peers[0].connect(), list[int]()

    def send() -> None:
        sender.event("numbered", b"%d" % len(sent), coalesce=False)
        sent.append(len(sent))

    with Repeater(RATE, send):
        for _ in range(bench.choose(6, short=1)):
            time.sleep(bench.choose(4, short=1))
            host.signal(signal.SIGTERM)
            host.wait_exit(60)
            host.close()
            time.sleep(1)  # the unit's `RestartSec`
            host = bench.start(kind, "host", bind=host.options.bind, **options)
        time.sleep(2)
    deadline = time.monotonic() + LAST_S
    while str(sent[-1]) not in lines(directory / "ran") and time.monotonic() < deadline:
        time.sleep(0.1)
    time.sleep(1)
    bench.close([host, *peers])
    ran = [int(line) for line in lines(directory / "ran")]
    table.add("events sent", kind, len(sent))
    table.add("events lost", kind, len(set(sent) - set(ran)), at_most=0)
    table.add("events run twice", kind, len(ran) - len(set(ran)), at_most=0)
    table.add("events run after a newer one", kind, sum(later < one for one, later in pairwise(ran)))
