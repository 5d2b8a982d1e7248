"""Each process of an agent fails in each way, under load, while agents of both kinds watch."""

import contextlib
import math
import time

import pytest

from serfmp.system import BACK_END
from tests.harness import MemberRecord, NeverHeld, eventually, holds_throughout
from tests.harness.cluster import find_failed, find_unhealthy, start_mixed
from tests.harness.faults import Fault
from tests.harness.files import lines
from tests.harness.gossip_capture import Watch
from tests.harness.load import FAILURES, HANDLED, EventLoad, Repeater, find_repeated, time_request
from tests.harness.recovery import DEADLINE_S, Victim

pytestmark = [pytest.mark.integration, pytest.mark.interop]

ROLES = ("gossip", "detector", "rpc", "worker", "discovery")
ALL_ROLES = (*ROLES, "logger", "mdns")

SILENT = {Fault.STOP, Fault.SPIN}
"""Faults after which a process does not answer until the supervisor notices: peers may suspect it, but not more."""

GAP_MARGIN_S = 2.0
"""Seconds by which a gap in a stream can be longer than the time without rpc."""


class Client:
    """Follows the user events of an agent and requests its members. It connects again if the connection ends."""

    def __init__(self, agent):
        self._agent = agent
        self._connection = agent.connect()
        self.streams = [self._connection.stream("user")]
        self.gaps = []
        """Beginning and end of each time without a connection."""
        self.slowest = 0.0
        """Seconds until the slowest request had an answer or an error."""

    def follow(self):
        if not self._connection.is_connected:
            lost = time.monotonic()
            self.streams.append(eventually(self._connect, 2 * DEADLINE_S, "a connection", ignoring=FAILURES))
            self.gaps.append((lost, time.monotonic()))

    def ask(self):
        began = time.monotonic()
        time_request(self._connection.members)
        self.slowest = max(self.slowest, time.monotonic() - began)

    def _connect(self):
        self._connection = self._agent.connect()
        return self._connection.stream("user")


def send_through_detector(agent):
    agent.event("settled", str(time.monotonic()).encode())
    return True


def list_payloads(stream):
    return [payload for payload, _ in stream.user_events]


def check_events(agent, victim, load, peer_stream, client, margin):
    """Check that no event was repeated, and that none was lost except in a script cut short or in a stream's gap."""

    def list_handled():
        return [line.encode() for line in lines(victim.handled)]

    def is_in_gap(at):
        return any(begin - margin <= at <= end + margin for begin, end in client.gaps)

    def find_lost():
        # On a busy machine requests queue for seconds. The peer's stream tells when such an event was really sent.
        seen = dict(peer_stream.user_events)
        own = load.find_lost(payload for stream in client.streams for payload in list_payloads(stream))
        return {
            "peer": load.find_lost(list_payloads(peer_stream)),
            "stream": [s for s in own if not is_in_gap(s.at) and not is_in_gap(seen.get(s.payload, s.at))],
            "handler": load.find_lost(list_handled(), HANDLED)[agent.log().count("was interrupted") :],
        }

    with contextlib.suppress(NeverHeld):
        eventually(lambda: not any(find_lost().values()), DEADLINE_S, "all events have arrived", interval_s=0.25)
    lost = find_lost()
    times = [round(sent.at, 1) for sent in lost["stream"]]
    assert lost == {"peer": [], "stream": [], "handler": []}, f"at {times[:1]}..{times[-1:]}; {client.gaps=} {margin=}"
    assert list_handled()
    for payloads in (list_handled(), *map(list_payloads, (peer_stream, *client.streams))):
        assert find_repeated(payloads) == []


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("roles", "faults", "calm_s", "working_s"),
    [
        pytest.param(ALL_ROLES, [Fault.KILL], 0.5, DEADLINE_S, id="kill"),
        pytest.param(ROLES, [Fault.RAISE, Fault.MEMORY], 0.5, DEADLINE_S, id="raise-memory", marks=pytest.mark.long),
        pytest.param(ROLES, [Fault.STOP], 0.5, DEADLINE_S, id="stop", marks=pytest.mark.long),
        # On a busy machine, a process that spins looks as if it waited for a processor.
        pytest.param(ROLES, [Fault.SPIN], 0.5, DEADLINE_S, id="spin", marks=pytest.mark.quiet),
        pytest.param(["detector"], [Fault.KILL] * 6, 2.0, DEADLINE_S, id="detector-repeatedly", marks=pytest.mark.long),
        pytest.param(ALL_ROLES, list(Fault), 2.0, 1.0, id="all", marks=[pytest.mark.quiet, pytest.mark.soak]),
    ],
)
def test_no_peer_notices_a_fault_of_a_process_and_no_event_is_lost(
    launch, loopback, tmp_path, roles, faults, calm_s, working_s
):
    victim = Victim(tmp_path, discovers="mdns" in roles, dns=loopback.endpoint())
    agents = start_mixed(launch, **victim.options)
    agent, *peers = agents
    streams, client, results = [peer.stream("*") for peer in peers], Client(agent), []
    with Watch(agents) as watch, Repeater(100, client.follow), Repeater(10, client.ask):
        with EventLoad({agent: 50, peers[0]: 20}) as load:
            for role, fault in [(role, fault) for fault in faults for role in roles]:
                holds_throughout(lambda: not agent.has_ended, calm_s, "the agent runs")
                results.append((role, fault, *victim.harm(agent, role, fault)))
                # Gossip acks for a detector that still loads. Events that wait for it must not meet the next fault.
                eventually(lambda: send_through_detector(agent), DEADLINE_S, "the detector serves", ignoring=FAILURES)
            holds_throughout(lambda: not agent.has_ended, calm_s, "the agent runs")
        # A stuck rpc has not sent what came since its fault, nor what another stuck process had delayed until then.
        margin = GAP_MARGIN_S + sum(
            max((noticed for role, _, noticed, _ in results if role in stuck and noticed < math.inf), default=0)
            for stuck in ({"rpc"}, {"gossip", "detector"})
        )
        check_events(agent, victim, load, streams[0], client, margin)
    assert "without its saved state" not in agent.log()
    assert [result for result in results if result[-1] >= working_s] == []
    # Without a fork, the replacement is a new interpreter, whose start can take longer than a probe.
    excused = {"suspect"} if SILENT & set(faults) or BACK_END != "linux" else set()
    assert [found for found in watch.accusations if found.kind not in excused or found.sender == agent.node] == []
    assert (find_failed(*agents), find_unhealthy(agents)) == ([], [])
    changes = {record.kind for stream in streams for record in stream.records if isinstance(record, MemberRecord)}
    assert changes <= {"member-join"}
    assert client.slowest < DEADLINE_S
    assert "rpc" in roles or [sent for sent in load.sent if sent.error] == []
