"""While its host has a fault, an agent answers pings in time. Afterwards it has handled every event."""

import contextlib

import pytest

from tests.harness import eventually, holds_throughout
from tests.harness.cluster import find_failed, wait_alive
from tests.harness.disks import freezable_disk, small_disk
from tests.harness.faults import environment, step_clock
from tests.harness.files import lines
from tests.harness.gossip_capture import LATE_S, Watch
from tests.harness.host_faults import has_controller, memory_pressure, no_descriptors, no_processes
from tests.harness.load import EventLoad

pytestmark = [pytest.mark.integration, pytest.mark.interop]

SHORTAGES = {"memory": memory_pressure, "processes": no_processes, "descriptors": no_descriptors}
DISKS = {"frozen disk": freezable_disk, "full disk": small_disk}
FAULT_S = 4.0


def begin_fault(stack, fault, agent, disk, directory):
    """Cause a fault that lasts until the stack is closed."""
    match fault:
        case "frozen disk":
            disk.freeze()
            stack.callback(disk.thaw)
        case "full disk":
            disk.fill()
            stack.callback(disk.free)
        case "clock":
            step_clock(-3600.0, [pid for pids in agent.pids_by_role().values() for pid in pids], directory)
        case "stop":
            agent.pause_tree()
            holds_throughout(lambda: not agent.has_ended, 1.0, "long enough for a suspicion, not for a failure")
            agent.resume_tree()
        case _:
            stack.enter_context(SHORTAGES[fault](agent))


@pytest.mark.root
@pytest.mark.release
@pytest.mark.quiet
@pytest.mark.skipif(not (has_controller("memory") and has_controller("pids")), reason="needs control groups version 1")
@pytest.mark.parametrize("fault", [*SHORTAGES, *DISKS, "clock", "stop"])
def test_no_event_is_lost_while_the_host_has_a_fault(launch, tmp_path, fault):
    handled, options = tmp_path / "handled", {"profile": "lan", "log_level": "INFO"}
    with contextlib.ExitStack() as stack:
        disk = stack.enter_context(DISKS[fault]()) if fault in DISKS else None
        own = {"env": environment(tmp_path), "extra": [f"-snapshot={disk.path if disk else tmp_path}/snapshot"]}
        victim = stack.enter_context(launch.serfmp("victim", handlers=[f"user=echo >> {handled}"], **own, **options))
        peer = launch.serf("peer", join=[victim], **options)
        wait_alive([victim, peer])
        with EventLoad({peer: 10}) as load, contextlib.ExitStack() as lasting:
            begin_fault(lasting, fault, victim, disk, tmp_path)
            with Watch([victim, peer], pinged=[victim]) as watch:
                holds_throughout(lambda: not victim.has_ended, FAULT_S, "the agent runs")
        eventually(lambda: len(lines(handled)) == len(load.sent), 30, "each event is handled once")
    late = [latency > LATE_S for latency in watch.latencies(victim)]
    assert sum(late) <= 0.02 * len(late)
    assert find_failed(peer) == []
