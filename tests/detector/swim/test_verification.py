"""Far incarnations and new addresses count only when the member confirms them."""

import pytest

from serfmp.detector.swim.local_node import LARGEST_STEP
from serfmp.detector.swim.membership import INCARNATION_LIMIT
from serfmp.detector.swim.node_table import NodeState
from serfmp.wire.address import to_text
from serfmp.wire.messages import Ack, Alive, Ping, Suspect
from tests.detector.rig import OWN, PORT, VERSIONS, Rig, address_of
from tests.detector.swim.test_membership import OTHER_PLACE

FAR = 5 + LARGEST_STEP + 1
"""The first incarnation that is not credible for a member at incarnation 5."""


def send_own_alive(rig: Rig, incarnation: int, name: str = "x") -> None:
    """Hand in an alive message of the node itself, from its own address."""
    rig.receive(Alive(incarnation, name, address_of(name), PORT, b"\xff\x80", VERSIONS), rig.node(name).endpoint)


def verification_pings(rig: Rig) -> list[Ping]:
    """Return the pings of verifications. Those of the prober are sent only when time passes."""
    return [message for _, messages in rig.sent() for message in messages if isinstance(message, Ping)]


@pytest.mark.parametrize("accusation", ["suspect", "dead"])
def test_an_accusation_far_above_the_known_incarnation_changes_nothing(rig: Rig, accusation: str) -> None:
    accuse = rig.suspect if accusation == "suspect" else rig.dead
    for incarnation in (FAR, 1 << 31, (1 << 32) - 1):
        accuse(incarnation=incarnation)
        accuse(OWN, incarnation)
    assert (rig.node().state, rig.node().incarnation) == (NodeState.ALIVE, 5)
    assert rig.incarnation == 1
    accuse(incarnation=FAR - 1)
    assert rig.node().state is not NodeState.ALIVE


def test_a_far_incarnation_counts_if_the_member_itself_reports_it(rig: Rig) -> None:
    for incarnation in (FAR, (1 << 32) - 1, 1, 1 << 31, 2):
        send_own_alive(rig, incarnation)
        assert rig.node().incarnation == incarnation
    host, port = rig.node().endpoint
    rig.receive(Alive(FAR, "x", address_of("x"), PORT, b"\xff\x80", VERSIONS), (f"::ffff:{host}", port))
    assert rig.node().incarnation == FAR


@pytest.mark.parametrize("answers", [True, False])
def test_a_far_incarnation_from_others_counts_once_the_member_answers_a_ping(rig: Rig, answers: bool) -> None:
    rig.alive(incarnation=FAR)
    [ping] = verification_pings(rig)
    assert rig.node().incarnation == 5
    if answers:
        rig.receive(Ack(ping.sequence))
    rig.pass_time(0.6)
    assert rig.node().incarnation == (FAR if answers else 5)


def test_an_alive_message_of_the_member_ends_a_verification(rig: Rig) -> None:
    rig.alive(incarnation=FAR)
    [ping] = verification_pings(rig)
    rig.receive(Ack(ping.sequence))
    send_own_alive(rig, 5)
    rig.pass_time(0.6)
    assert rig.node().incarnation == 5


def test_forged_incarnations_cost_a_member_one_ping_per_second(rig: Rig) -> None:
    for number in range(100):
        rig.alive(incarnation=FAR + number)
        rig.pass_time(0.001)
    assert len(verification_pings(rig)) == 1


def test_a_new_member_may_have_any_incarnation_and_correct_it_later() -> None:
    for first in (1 << 31, INCARNATION_LIMIT, (1 << 32) - 1):
        rig = Rig()
        rig.alive(incarnation=first)
        assert rig.node().incarnation == first
        rig.suspect(incarnation=first)
        send_own_alive(rig, 1)
        assert (rig.node().state, rig.node().incarnation) == (NodeState.ALIVE, 1)


def test_the_local_node_follows_accusations_of_members_except_near_the_last_incarnation(rig: Rig) -> None:
    member = rig.node().endpoint
    rig.receive(Suspect(INCARNATION_LIMIT, OWN, "x"), member)
    assert rig.incarnation == 1
    rig.pass_time(0.2)
    rig.receive(Suspect(INCARNATION_LIMIT - 1, OWN, "x"), member)
    assert rig.incarnation == INCARNATION_LIMIT


def test_refutations_are_accepted_across_the_last_incarnation() -> None:
    last = (1 << 32) - 1
    owner, peer = Rig(), Rig()
    for accused_at in (INCARNATION_LIMIT - 1, last - 2):
        owner.core._swim.local.refute(accused_at)
    peer.alive(incarnation=last - 1)
    for expected in (last, 1, 2):
        accused_at = owner.incarnation
        owner.suspect(OWN, accused_at)
        peer.suspect(incarnation=accused_at)
        assert peer.node().state is NodeState.SUSPECT
        assert owner.incarnation == expected
        peer.alive(incarnation=expected)
        assert (peer.node().state, peer.node().incarnation) == (NodeState.ALIVE, expected)


def test_a_member_at_incarnation_0_is_accused_so_that_it_continues() -> None:
    rig = Rig()
    rig.take()
    rig.alive("y", 0)
    assert rig.sent() == [((to_text(address_of("y")), PORT), [Suspect(0, "y", OWN)])]


def test_a_member_that_left_moves_at_once_though_it_had_answered(rig: Rig) -> None:
    rig.answer_pings("x")
    rig.dead(incarnation=5, sender="x")
    rig.alive(incarnation=1, address=OTHER_PLACE)
    assert (rig.node().state, rig.node().address) == (NodeState.ALIVE, OTHER_PLACE)


def test_with_a_key_a_far_incarnation_is_believed_at_once() -> None:
    rig = Rig(keys=(bytes(16),))
    rig.alive(incarnation=5)
    rig.alive(incarnation=FAR)
    assert rig.node().incarnation == FAR


@pytest.mark.parametrize("answers", [True, False])
def test_a_member_moves_if_its_unverified_address_is_silent(rig: Rig, answers: bool) -> None:
    rig.alive(incarnation=1, address=OTHER_PLACE)
    [ping] = verification_pings(rig)
    if answers:
        rig.receive(Ack(ping.sequence))
    rig.pass_time(0.6)
    assert (rig.node().address == OTHER_PLACE) is not answers


def test_a_lost_ping_does_not_move_a_member(rig: Rig) -> None:
    rig.alive(incarnation=1, address=OTHER_PLACE)
    [lost] = verification_pings(rig)
    rig.pass_time(0.3)
    [repeated] = verification_pings(rig)
    assert repeated.sequence == lost.sequence
    rig.receive(Ack(repeated.sequence))
    rig.pass_time(0.6)
    assert rig.node().address != OTHER_PLACE


@pytest.mark.parametrize("refuses", [True, False])
def test_a_suspect_moves_sooner_if_the_host_at_its_known_address_refuses_connections(rig: Rig, refuses: bool) -> None:
    rig.answer_pings("x")
    rig.suspect(incarnation=rig.node().incarnation)
    if refuses:
        rig.core._swim.membership.suspicions.fail_fast(rig.node())
    rig.alive(incarnation=99, address=OTHER_PLACE)
    rig.pass_time(0.6)
    assert (rig.node().address == OTHER_PLACE) is refuses
