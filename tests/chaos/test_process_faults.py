"""The short form of scripts/chaos/process_faults.py. The script also limits the time until a process works."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from scripts.chaos.process_faults import DISCOVERS, Options, run
from scripts.harness.faults import Fault
from scripts.harness.report import Progress

if TYPE_CHECKING:
    from collections.abc import Callable

    from scripts.harness.mixed_cluster import Workplace
    from scripts.harness.report import Report

SERVING_BAR_S = 30.0


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "faults",
    [
        (Fault.KILL,),
        (Fault.RAISE, Fault.MEMORY),
        (Fault.STOP,),
        # On a busy machine, a process that spins looks as if it waited for a processor.
        pytest.param((Fault.SPIN,), marks=pytest.mark.quiet),
    ],
    ids=lambda faults: "-".join(fault.value for fault in faults),
)
def test_no_peer_notices_a_fault_of_a_process_and_no_event_is_lost(
    check: Callable[[Callable[[Workplace], Report]], None], faults: tuple[Fault, ...]
) -> None:
    roles: tuple[str, ...] = ("gossip", "detector", "rpc", "worker-0")
    if faults == (Fault.KILL,):
        roles = (*roles, "logger", DISCOVERS)
    options = Options(roles=roles, faults=faults, calm=0.5, serving_bar=SERVING_BAR_S)
    check(lambda place: run(place.launch, place.directory, options, Progress(quiet=True)))


@pytest.mark.timeout(300)
def test_no_request_fails_while_the_detector_is_killed_repeatedly(
    check: Callable[[Callable[[Workplace], Report]], None],
) -> None:
    options = Options(("detector",), (Fault.KILL,), rounds=6, victim_rate=50, serving_bar=SERVING_BAR_S)
    check(lambda place: run(place.launch, place.directory, options, Progress(quiet=True)))
