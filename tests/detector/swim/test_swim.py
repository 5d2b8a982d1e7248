"""What SWIM does after a stall, a suspend and the loss of the gossip process."""

import pytest

from serfmp.detector.effects import OpenStream
from serfmp.detector.journal import Recovered
from serfmp.detector.swim.node_table import NodeState
from serfmp.detector.swim.push_pull import CATCH_UP_PERIODS
from serfmp.detector.swim.swim import RESUME_GRACE
from serfmp.model.core_config import LAN
from serfmp.wire.messages import Ack, Ping
from tests.detector.rig import Rig
from tests.detector.swim.test_probe import rig_with, sent_of, until_ping


def test_after_a_stall_no_member_is_accused_and_the_score_is_high() -> None:
    rig = rig_with("x", "y")
    rig.suspect("x")
    until_ping(rig)
    rig.now += 60
    rig.core.stalled(rig.now, 60)
    rig.core.advance(rig.now, rig.now)
    assert rig.node("x").state is NodeState.SUSPECT
    assert rig.node("y").state is NodeState.ALIVE
    assert rig.score == LAN.awareness_max_multiplier - 1
    assert sum(isinstance(effect, OpenStream) for effect in rig.take()) == 1


def test_an_overloaded_host_exchanges_state_at_a_bounded_rate_and_after_its_last_stall() -> None:
    rig = rig_with("x", "y", "z")
    stalls, seconds = 12, 1.25
    exchanges = 0
    for _ in range(stalls):
        rig.now += seconds
        rig.core.stalled(rig.now, seconds)
        rig.core.advance(rig.now, rig.now)
        exchanges += len(rig.exchanges())
    assert exchanges < stalls
    rig.pass_time(CATCH_UP_PERIODS * LAN.probe_interval)
    assert rig.exchanges()


def test_after_a_suspend_accusations_wait_for_an_exchange_of_state() -> None:
    rig = rig_with("x", "y")
    rig.suspect("x")
    _, ping = until_ping(rig)
    deadline = rig.node("x").suspicion
    assert deadline is not None
    before = deadline.deadline
    # The clock stood still: nothing is late, but whatever was sent meanwhile is lost.
    rig.core.suspended(rig.now, 8 * 3600)
    grace = RESUME_GRACE * LAN.probe_interval
    assert deadline.deadline == pytest.approx(before + grace), "not for the whole night"
    rig.pass_time(0.6)
    effects = rig.take()
    assert sum(isinstance(effect, OpenStream) for effect in effects) >= 1
    assert rig.score == LAN.awareness_max_multiplier - 1
    rig.receive(Ack(ping.sequence))
    assert rig.node("x").state is NodeState.SUSPECT
    assert rig.node("y").state is NodeState.ALIVE


def test_a_new_gossip_process_ends_the_round_without_a_suspicion() -> None:
    rig = rig_with("x")
    _, ping = until_ping(rig)
    rig.pass_time(0.9)
    rig.core.gossip_disconnected(rig.now)
    rig.pass_time(0.9)
    rig.take()
    rig.core.gossip_connected(rig.now, restarted=True)
    (again,) = sent_of(rig, Ping)
    assert again.sequence != ping.sequence
    rig.receive(Ack(again.sequence))
    rig.pass_time(0.05)
    assert rig.node("x").state is NodeState.ALIVE
    assert rig.score == 0


def test_a_new_detector_starts_the_suspicions_of_the_old_one_again() -> None:
    old = rig_with("x")
    old.suspect("x")
    old.take()
    new = Rig(Recovered.read(old.saved.items()), generation=2, now=old.now)
    assert (new.node().state, new.node().suspicion is not None) == (NodeState.SUSPECT, True)
