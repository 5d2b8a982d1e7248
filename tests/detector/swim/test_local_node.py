"""The local node: its refutations, its health score and its isolation."""

from typing import Any, cast

from serfmp.detector.effects import Log, ToMonitors
from serfmp.detector.swim.node_table import NodeState
from serfmp.model.core_config import LAN
from serfmp.wire.address import to_text
from serfmp.wire.messages import Alive, Dead, Suspect
from tests.detector.rig import OWN, address_of
from tests.detector.swim.test_probe import rig_with
from tests.detector.swim.test_suspicions import NAMES, isolated, rig_with_suspect


def test_pressure_adds_to_the_score_while_it_lasts() -> None:
    rig = rig_with("x")
    rig.take()
    for level in (0, 2, 2, 3, 0, 0):
        rig.core.pressed(rig.now, level, 0.2, 40.0)
    reports = [effect for effect in rig.take() if isinstance(effect, ToMonitors)]
    assert [cast("Any", report.body["facts"])["level"] for report in reports] == [2, 3, 0]
    rig.core.pressed(rig.now, 3, 0.2, None)
    assert rig.score == 3
    rig.core.stalled(rig.now, 60)
    assert rig.score == LAN.awareness_max_multiplier - 1
    rig.core.pressed(rig.now, 0, 0.0, None)
    assert rig.score == LAN.awareness_max_multiplier - 1, "what was earned stays"


def test_a_refutation_is_sent_directly_to_each_accuser() -> None:
    rig = rig_with_suspect(0)
    rig.take()
    for accuser in ("x", "y"):
        rig.suspect(OWN, 1, sender=accuser)
        [alive] = [
            messages
            for destination, messages in rig.sent()
            if destination == rig.node(accuser).endpoint and len(messages) == 1 and isinstance(messages[0], Alive)
        ][:1]
        assert isinstance(alive[0], Alive)
        assert alive[0].incarnation == 2


def test_an_isolated_node_gives_the_others_up_but_broadcasts_no_accusation() -> None:
    rig = isolated()
    rig.pass_time(90)
    assert all(not rig.known(name) or rig.node(name).gone for name in NAMES)
    for destination, messages in rig.sent():
        for message in messages:
            assert not isinstance(message, Dead)
            assert not isinstance(message, Suspect) or destination[0] == to_text(address_of(message.node))


def test_an_isolated_node_exchanges_state_when_a_member_answers() -> None:
    rig = isolated()
    rig.answer_pings(next(name for name in NAMES if rig.node(name).state is NodeState.ALIVE))
    assert not rig.core._swim.awareness.isolation.active
    assert any(isinstance(effect, Log) and "Initiating push/pull" in effect.text for effect in rig.take())
