"""How soon the supervisor notices a fault of a process, and how soon the work of that process goes on.

The gossip, detector and rpc processes and a worker each get each fault, at 60 events per second.
"""

from __future__ import annotations

import time
from typing import Final

from scripts.bench.bench import OURS, Bench
from tests.harness.faults import Fault
from tests.harness.load import EventLoad
from tests.harness.recovery import Victim

FAULTS: Final = {
    Fault.KILL: "killed",
    Fault.RAISE: "unexpected exception",
    Fault.MEMORY: "no memory left",
    Fault.STOP: "frozen",
    Fault.SPIN: "endless loop",
}
ROLES: Final = ("gossip", "detector", "rpc", "worker")
NOTICED: Final = "until the supervisor logs it, s"
WORKING: Final = "from then until the process works, s"


def measure(bench: Bench) -> None:
    """Cause each fault in each process, with a new agent for each fault. Serf has only one process."""
    table, victim = bench.table(NOTICED, WORKING), Victim(bench.directory)
    for fault, label in FAULTS.items():
        with bench.start(OURS, "victim", **victim.options) as agent, EventLoad({agent: 60}):
            for role in bench.choose(ROLES, short=ROLES[-1:]):
                bench.log(f"{role}: {label}")
                time.sleep(0.3)
                noticed, working = victim.harm(agent, role, fault)
                table.add(label, NOTICED, noticed)
                table.add(label, WORKING, working)
