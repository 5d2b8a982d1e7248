"""A monitor must not crash an agent that has reached its process limit, which also counts threads."""

import psutil
import pytest

from serfmp.client import BusMonitor, Client
from tests.harness import eventually


@pytest.mark.integration
@pytest.mark.linux
def test_a_snapshot_above_the_copy_threshold_of_pyzmq_starts_no_thread(launch):
    agent = launch.serfmp("a", extra=[f"-event-handler=user:e{number}=true {'x' * 500}" for number in range(150)])
    rpc = psutil.Process(agent.pids_by_role()["rpc"][0])
    with Client(str(agent.options.rpc)) as client:
        addresses = client.bus()
    threads = rpc.num_threads()

    def has_all_handlers():
        with BusMonitor(*addresses) as monitor:
            return len(monitor.handlers) == 150

    eventually(has_all_handlers, 60, "the snapshot is large")
    assert rpc.num_threads() <= threads
