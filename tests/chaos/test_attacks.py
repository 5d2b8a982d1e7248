"""Strangers without key or token neither lock out honest peers nor take the agent's memory."""

import base64
import json
import math
import subprocess
import sys
import time
from pathlib import Path

import pytest

from serfmp.wire.crypto import Keyring
from serfmp.wire.packet import PacketFormat
from tests.harness import RpcClient, holds_throughout
from tests.harness.agents import ROOT
from tests.harness.attackers import ATTACKS
from tests.harness.gossip_capture import time_ping
from tests.harness.load import Repeater, time_request
from tests.harness.resources import quantile

pytestmark = [pytest.mark.integration, pytest.mark.interop]

TOKEN = "the operator's token"
KEY = "Xkzj4sRU9Sc6VlVZ5iUkJ9pgBxWKCqUKFI4dFfZdf4A="
SHORT_S, LONG_S = 2.0, 12.0

TIMES = {"ack": (0.99, 0.02), "join": (0.5, 0.2), "call": (0.5, 0.1)}
"""The quantile that may double under attack, and the seconds below which a difference is noise."""

KNOWN_DELAYS = {("expanding_streams", "ack"): 0.1}
"""The seconds that docs/internals/fault-tests.md admits."""

QUICK = ("expanding_streams", "nested_states", "idle_streams", "idle_clients", "colliding_keys")


def time_honest_requests(victim, peer, packets, seconds):
    """Ping, join and call the victim repeatedly. Return the seconds of each request by its kind, or infinity."""
    times = {kind: [] for kind in TIMES}

    def call():
        with RpcClient(victim.options.rpc, auth_key=TOKEN, deadline_s=10) as client:
            client.members()

    joiner, until = peer.connect(auth_key=TOKEN), time.monotonic() + seconds
    with Repeater(50, lambda: times["ack"].append(time_ping(victim, 1.0, packets))):

        def ask():
            times["join"].append(time_request(lambda: joiner.join([str(victim.bind)])))
            times["call"].append(time_request(call))
            return not victim.has_ended

        holds_throughout(ask, until - time.monotonic(), "the agent runs", interval_s=0.2)
    return times


def read_memory(agent, field):
    """Return the sum of `VmRSS` or of its peak `VmHWM` in MiB. Samples would find a short peak only by chance."""
    statuses = [Path(f"/proc/{pid}/status").read_text() for pids in agent.pids_by_role().values() for pid in pids]
    return sum(int(status.partition(f"{field}:")[2].split()[0]) for status in statuses) / 1024


@pytest.mark.parametrize(
    ("attack", "gossip", "seconds"),
    [
        *(pytest.param(attack, "plain", SHORT_S, marks=pytest.mark.quiet) for attack in QUICK),
        pytest.param("unfinished_streams", "encrypted", SHORT_S, marks=pytest.mark.quiet),
        *(pytest.param(attack, "plain", LONG_S, marks=[pytest.mark.quiet, pytest.mark.release]) for attack in ATTACKS),
    ],
)
def test_honest_peers_are_served_during_an_attack(launch, tmp_path, attack, gossip, seconds):
    (tmp_path / "settings.json").write_text(json.dumps({"rpc_auth": TOKEN}))
    flags = [f"-config-file={tmp_path}/settings.json", *([f"-encrypt={KEY}"] if gossip == "encrypted" else [])]
    packets = PacketFormat(Keyring([base64.b64decode(KEY)]) if gossip == "encrypted" else None, compress=False)
    metrics = launch.options("metrics").rpc
    # The `local` profile gives a join one second, which is too little for 16,384 members.
    profile = "lan" if attack == "invented_members" else "local"
    victim = launch.serfmp("victim", log_level="INFO", profile=profile, extra=[*flags, f"-metrics-addr={metrics}"])
    peer = launch.serfmp("peer", log_level="INFO", profile=profile, extra=flags)
    before, resident = time_honest_requests(victim, peer, packets, seconds / 2), read_memory(victim, "VmRSS")
    words = [attack, victim.bind, victim.options.rpc, metrics, gossip, seconds + 60]
    with subprocess.Popen(["nice", sys.executable, "-m", "tests.harness.attackers", *map(str, words)], cwd=ROOT) as run:
        try:
            holds_throughout(lambda: not run.poll(), 1.0, "the attack begins")
            during = time_honest_requests(victim, peer, packets, seconds)
            assert not run.poll(), "the attack has failed"
        finally:
            run.terminate()
    assert read_memory(victim, "VmHWM") <= 1.1 * resident + 64
    assert "starting generation" not in victim.log()
    for kind, (share, noise) in TIMES.items():
        assert math.inf not in during[kind], kind
        # Among invented members, joins and calls take as long as in any cluster of that size.
        if seconds == LONG_S and attack != "invented_members":
            limit = max(2 * quantile(before[kind], share), noise, KNOWN_DELAYS.get((attack, kind), 0))
            assert quantile(during[kind], share) <= limit, kind
