"""Which pings the gossip process answers without the detector."""

import pytest

from serfmp.wire.acks import ack_for
from serfmp.wire.messages import Ack, Dead, Ping, Suspect, encode

PING = encode(Ping(7, "own", b"", 0, ""))
ACK = encode(Ack(7, b"coordinate"))


def answer(*parts):
    return ack_for(parts, "127.0.0.2", 1000, "own", b"coordinate")


def test_an_ack_goes_to_the_source_that_the_ping_names_or_else_to_its_sender():
    assert answer(encode(Ping(7, "own", bytes((127, 0, 0, 3)), 2000, "peer"))) == ("127.0.0.3", 2000, ACK)
    assert answer(PING) == ("127.0.0.2", 1000, ACK)


def test_gossip_about_other_members_does_not_delay_the_ack():
    assert answer(PING, encode(Suspect(1, "other", "own"))) == ("127.0.0.2", 1000, ACK)


@pytest.mark.parametrize(
    "parts",
    [
        [ACK],
        [PING[:5]],
        [encode(Ping(7, "other", b"", 0, ""))],
        [PING, PING],
        [PING, encode(Suspect(1, "own", "peer"))],
        [PING, encode(Dead(1, "own", "peer"))],
    ],
    ids=["no ping", "damaged", "other name", "two pings", "suspect", "dead"],
)
def test_all_else_is_left_to_the_detector(parts):
    assert answer(*parts) is None
