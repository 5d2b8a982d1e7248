"""The monitor bus of a real agent while its rpc process starts."""

import os
import signal

import msgpack
import pytest
import zmq

from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.processes import stopped

pytestmark = pytest.mark.integration


def test_a_snapshot_waits_for_the_member_table(launch):
    agent = launch.serfmp("one")
    address = run_command(agent, "bus").stdout.partition("\nsnapshot")[2].strip()
    pids = agent.pids_by_role()
    with zmq.Context() as context, context.socket(zmq.REQ) as monitor:
        monitor.linger = 0
        with stopped(pids["detector"][0]):
            os.kill(pids["rpc"][0], signal.SIGKILL)
            eventually(lambda: agent.pids_by_role().get("rpc", pids["rpc"]) != pids["rpc"], 60, "a new rpc process")
            monitor.connect(address)
            monitor.send(b"snapshot")
            monitor.poll(1000)  # time for a premature answer
        assert monitor.poll(60_000)
        assert [member["name"] for member in msgpack.unpackb(monitor.recv())["members"]] == ["one"]
