"""The detector process and its connection to the gossip process, of which the test takes the place."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import zmq

from serfmp.config.settings import AgentConfig
from serfmp.process import frame_codec, frames, loop, table
from serfmp.process.endpoints import make_socket
from serfmp.system.bus import Endpoints
from serfmp.wire.messages import Ack, Alive, Dead, Message, MessageType, Ping, decode_packet_message, encode
from tests.harness.role import Role

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.integration

BATCHES, PACKETS = 3, 20
NODE, OTHER = "n", "other"


class GossipProcess:
    """Sends frames to a detector, and collects what the detector sends."""

    def __init__(self) -> None:
        config = AgentConfig(node=NODE, log_level="DEBUG", advertise_address=b"\x7f\0\0\1", advertise_port=7946)
        self.role = Role("detector", config, {"journal": table.create("test")}, {"gossip": 1, "detector": 1})
        endpoints = Endpoints(str(self.role.directory))
        self._push = make_socket(self.role.context, zmq.PUSH, hwm=1000)
        endpoints.connect(self._push, "packets", 1)
        self._pull = make_socket(self.role.context, zmq.PULL, hwm=1000)
        self.sequence = 0
        self.received: list[Any] = []
        # The worst order: the ping is handled before its ack can be sent. The error for the empty ack shows when.
        messages = [encode(Ping(0, NODE)), bytes((MessageType.ACK,))]
        self.send(frames.PacketBatch([("127.0.0.2", 7946, self.role.loop.clock(), True, messages)]))
        self.role.until(lambda: "dropped a message" in "".join(self.role.log), "the ping is handled")
        endpoints.connect(self._pull, "network", 1)
        self.role.until(self.acks, "the ack has waited for the connection")

    def send(self, frame: Any) -> None:
        """Send a frame."""
        self.sequence += 1
        self._push.send(frame_codec.add_envelope(frame_codec.encode(frame), 1, 1, self.sequence))

    def send_messages(self, *messages: Message) -> None:
        """Send a frame with a packet for each message."""
        now = self.role.loop.clock()
        self.send(frames.PacketBatch([("127.0.0.2", 7946, now, True, [encode(message)]) for message in messages]))

    def frames(self, kind: type) -> list[Any]:
        """Return the frames of a type that the detector has sent so far."""
        while self._pull.poll(0):
            self.received.append(frame_codec.decode_with_envelope(self._pull.recv())[1])
        return [frame for frame in self.received if isinstance(frame, kind)]

    def acks(self) -> list[int]:
        """Return the numbers of the pings that the detector has acknowledged, in order."""
        packets = [packet for frame in self.frames(frames.Transmit) for packet in frame.packets]
        messages = [decode_packet_message(part) for *_, parts in packets for part in parts]
        return [message.sequence for message in messages if isinstance(message, Ack)]

    def handled(self) -> list[int]:
        """Return the numbers of the frames that the detector has acknowledged."""
        return [frame.handled for frame in self.frames(frames.Transmit)]

    def close(self) -> None:
        """End the detector."""
        self._push.close()
        self._pull.close()
        self.role.close()


@pytest.fixture
def gossip() -> Iterator[GossipProcess]:
    """Run a detector."""
    process = GossipProcess()
    try:
        yield process
    finally:
        process.close()


def test_an_alive_message_is_settled_until_its_member_is_dead(gossip: GossipProcess) -> None:
    alive = Alive(1, OTHER, b"\x7f\0\0\2", 7946, b"", bytes((1, 5, 2, 2, 5, 5)))
    gossip.send_messages(alive)
    gossip.role.until(lambda: [encode(alive)] in [one.settled for one in gossip.frames(frames.Transmit)], "settled")
    gossip.send_messages(Dead(1, OTHER, OTHER))
    gossip.role.until(lambda: [encode(alive)] in [one.revoked for one in gossip.frames(frames.Transmit)], "revoked")


@pytest.fixture
def _one_message_per_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    # Whatever a message takes, the time is over after it.
    monkeypatch.setattr(loop, "RECEIVE_TIME", 1e-9)


@pytest.mark.usefixtures("_one_message_per_iteration")
def test_packets_are_handled_in_order_over_several_iterations(gossip: GossipProcess) -> None:
    for batch in range(BATCHES):
        gossip.send_messages(*(Ping(batch * PACKETS + number, NODE) for number in range(1, PACKETS + 1)))

    def is_done() -> bool:
        return gossip.acks()[-1] == BATCHES * PACKETS and gossip.handled()[-1] == gossip.sequence

    gossip.role.until(is_done, "all pings are answered, and the frames are acknowledged")
    assert [number for number in gossip.acks() if number] == list(range(1, BATCHES * PACKETS + 1))
    assert gossip.handled() == sorted(gossip.handled())
    assert gossip.role.stop() == 0


@pytest.mark.usefixtures("_one_message_per_iteration")
def test_the_messages_of_a_packet_are_handled_in_several_iterations(gossip: GossipProcess) -> None:
    messages = [encode(Ping(number, NODE)) for number in range(1, PACKETS + 1)]
    gossip.send(frames.PacketBatch([("127.0.0.2", 7946, gossip.role.loop.clock(), True, messages)]))
    gossip.role.until(lambda: gossip.acks()[-1] == PACKETS, "all pings are answered")
    assert [number for number in gossip.acks() if number] == list(range(1, PACKETS + 1))
    assert max(len(frame.packets) for frame in gossip.frames(frames.Transmit)) == 1


def test_a_probe_times_out_only_after_the_fence_has_returned(gossip: GossipProcess) -> None:
    gossip.send_messages(Alive(1, OTHER, b"\x7f\0\0\2", 7946, b"", bytes((1, 5, 2, 2, 5, 5))))
    gossip.role.until(lambda: gossip.frames(frames.Fence), "a probe is to time out")
    for number in (1, 2):  # the detector goes on
        gossip.send_messages(Ping(number, NODE))
        gossip.role.until(lambda number=number: number in gossip.acks(), "it answers")  # type: ignore[misc]
    assert gossip.frames(frames.StreamOpen) == []
    gossip.send(frames.FenceReached(gossip.frames(frames.Fence)[-1].token))
    gossip.role.until(lambda: gossip.frames(frames.StreamOpen), "it pings by TCP")
