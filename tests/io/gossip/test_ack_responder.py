"""Which pings the gossip process answers itself; the test is its detector and its peers."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

import pytest

from serfmp.config.settings import AgentConfig
from serfmp.process import frames
from serfmp.process.heartbeat import RUNNING_ITERATIONS, STALE_AFTER, HeartbeatPage
from serfmp.wire.acks import ack_for
from serfmp.wire.coordinate import Coordinate, encode_ack_payload
from serfmp.wire.crypto import Keyring
from serfmp.wire.messages import Ack, Alive, Dead, Ping, Suspect, User, encode
from serfmp.wire.packet import PacketFormat, compressed_if_shorter, open_packet, seal_packet
from serfmp.wire.stream import seal_stream
from tests.io.gossip.test_process import FORMAT, KEYS, SECRET, Gossip, connect, read_message

if TYPE_CHECKING:
    from collections.abc import Iterator

PAYLOAD = encode_ack_payload(Coordinate((0.0,) * 8, 1.5, 0.0, 1e-5))
SLOT = 1
"""Of the detector on the heartbeat page; gossip has slot 0."""

PING = encode(Ping(7, "n"))
ACK = encode(Ack(7, PAYLOAD))
USER = encode(User(b"news of n"))
VERSIONS = bytes((1, 5, 2, 2, 5, 4))


def alive(node: str) -> bytes:
    return encode(Alive(1, node, bytes(4), 7946, b"", VERSIONS))


@pytest.mark.parametrize(
    ("parts", "answered"),
    [
        ([PING], ("peer", 1, ACK)),
        ([encode(Ping(7, ""))], ("peer", 1, ACK)),
        ([encode(Ping(7, "n", b"\x7f\0\0\1", 9, "m"))], ("127.0.0.1", 9, ACK)),
        ([encode(Ping(7, "n", b"", 9, "m"))], ("peer", 1, ACK)),
        ([PING, USER, encode(Suspect(1, "m", "o")), alive("m")], ("peer", 1, ACK)),
        ([encode(Ping(7, "m"))], None),
        ([PING, PING], None),
        ([PING, encode(Suspect(1, "n", "m"))], None),
        ([PING, encode(Dead(1, "n", "m"))], None),
        ([PING, USER, alive("n")], None),
        ([b"\x00\x81"], None),
        ([b"\x00"], None),
    ],
)
def test_pings_are_answered_unless_the_detector_must_see_them(
    parts: list[bytes], answered: tuple[str, int, bytes] | None
) -> None:
    assert ack_for(parts, "peer", 1, "n", PAYLOAD) == answered


class Stage:
    """A gossip process, the heartbeat of its detector, and a peer."""

    def __init__(self, config: AgentConfig | None = None) -> None:
        self.gossip = Gossip(config=config)
        self.page = HeartbeatPage(self.gossip._page)
        self.peer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.peer.bind(("127.0.0.1", 0))
        self.peer.settimeout(60)
        self.stamp(0.0)
        self.gossip.send(frames.AckPayload(PAYLOAD, SLOT))
        self.gossip.send(frames.Fence(1))
        self.gossip.until(lambda: self.gossip.of(frames.FenceReached), "gossip has the payload")

    def stamp(self, age: float) -> None:
        """Let the detector have run so many seconds ago."""
        self.page.stamp(SLOT, self.gossip.loop.clock() - age, RUNNING_ITERATIONS, 0.0)

    def ping(self, datagram: bytes) -> None:
        self.peer.sendto(datagram, self.gossip.address)

    def close(self) -> None:
        self.peer.close()
        self.gossip.close()


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    yield stage
    stage.close()


@pytest.mark.integration
@pytest.mark.parametrize("format_", [FORMAT, SECRET, PacketFormat(Keyring(KEYS), compress=False)])
def test_acks_have_the_same_layers_as_those_of_the_detector(format_: PacketFormat) -> None:
    keyring = () if format_.keyring is None else KEYS
    stage = Stage(
        AgentConfig(node="n", keys=keyring, label=format_.label.decode(), enable_compression=format_.compress)
    )
    try:
        for packet in (PING, compressed_if_shorter(PING * 1), *seal_packet([PING, USER], True, PacketFormat())):
            stage.stamp(0.0)
            (datagram,) = seal_packet([packet], False, format_)
            stage.ping(datagram)
            ours = stage.peer.recv(2000)
            stage.gossip.send(frames.Transmit(0, [(*stage.peer.getsockname(), False, 0, (ACK,))]))
            theirs = stage.peer.recv(2000)
            assert open_packet(ours, format_, 1 << 20) == open_packet(theirs, format_, 1 << 20)
            assert len(ours) == len(theirs)
            assert format_.keyring is not None or ours == theirs
        stage.gossip.until(lambda: stage.gossip.parts() == [USER], "the rest of the packet")
    finally:
        stage.close()


@pytest.mark.integration
def test_the_detector_answers_if_its_heartbeat_is_old(stage: Stage) -> None:
    stage.stamp(STALE_AFTER + 0.1)
    stage.ping(PING)
    stage.gossip.until(lambda: stage.gossip.parts() == [PING], "the ping")
    stage.stamp(0.0)
    stage.ping(PING)
    assert stage.peer.recv(2000) == ACK


@pytest.mark.integration
def test_pings_are_answered_during_a_restart_of_the_detector(stage: Stage) -> None:
    stage.ping(PING)
    assert stage.peer.recv(2000) == ACK
    stage.page.clear(SLOT)
    stage.ping(PING)
    assert stage.peer.recv(2000) == ACK
    # The stamp of a process that starts is no evidence that its main loop runs.
    stage.gossip.loop.call_later(STALE_AFTER, lambda: None)
    started = stage.gossip.loop.clock()
    stage.gossip.until(lambda: stage.gossip.loop.clock() - started > STALE_AFTER, "the last heartbeat is old")
    stage.page.stamp(SLOT, stage.gossip.loop.clock(), 1, 0.0)
    stage.ping(PING)
    stage.gossip.until(lambda: stage.gossip.parts() == [PING], "the ping")


@pytest.mark.integration
def test_a_ping_on_a_stream_is_answered_while_the_detector_runs(stage: Stage) -> None:
    for age, answer in ((0.0, ACK), (STALE_AFTER + 0.1, encode(Ack(7)))):
        stage.stamp(age)
        client = connect(stage.gossip)
        client.sendall(seal_stream(PING, FORMAT, outbound=True))
        if age:
            (arrived,) = stage.gossip.until(lambda: stage.gossip.of(frames.StreamArrived), "the request")
            stage.gossip.send(frames.StreamReply(arrived.stream, answer))
        assert read_message(stage.gossip, client, inbound=False) == answer
        client.close()
