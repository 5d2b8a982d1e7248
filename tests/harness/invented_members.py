"""Adds thousands of members that do not exist to an agent's list.

The members arrive in one push/pull and are declared dead at once, so that the agent shows them as failed, does not
probe them, and its list does not change during a measurement.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable

from serfmp.wire.messages import Alive, Dead, Message, PushPullNode, encode
from serfmp.wire.packet import PacketFormat, seal_packet
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.stream import StreamReader, seal_stream
from serfmp.wire.tags import encode_tags
from tests.harness.agents import Agent
from tests.harness.waiting import eventually

PLAIN = PacketFormat(compress=False)
VERSIONS = bytes((1, 5, 2, 2, 5, 5))
PORT = 7946
IN_A_PACKET = 20
"""Dead messages in a packet of at most 1400 bytes."""

PACE_S = 0.001
"""Seconds between two packets, so that none is lost in a buffer."""


def name(number: int) -> str:
    """Return the name of an invented member; numbers start at 0."""
    return f"crowd-{number:05d}"


def address(number: int) -> bytes:
    """Return its address, which has no listener."""
    return bytes((127, 200, number >> 8 & 255, number & 255))


def fill(agent: Agent, count: int) -> None:
    """Add invented members until the agent has `count` members; all but its own are failed."""
    meta = encode_tags({"role": "web", "dc": "east"})
    rows = [
        PushPullNode(Alive(1, name(number), address(number), PORT, meta, VERSIONS), 0) for number in range(count - 1)
    ]
    with socket.create_connection((agent.bind.host, agent.bind.port), 10) as connection:
        connection.settimeout(60)
        connection.sendall(seal_stream(encode_push_pull(False, rows, b""), PLAIN, outbound=True))
        reader = StreamReader(PLAIN, inbound=False)
        while reader.message is None and (data := connection.recv(65536)):
            reader.feed(data)
            while reader.step(1 << 20):
                pass

    def are_failed() -> bool:
        statuses = agent.statuses()
        alive = [node for node, status in statuses.items() if status != "failed" and node != agent.node]
        for start in range(0, len(alive), IN_A_PACKET):
            send_gossip(agent, [Dead(1, node, agent.node) for node in alive[start : start + IN_A_PACKET]])
            time.sleep(PACE_S)
        return len(statuses) == count and not alive

    eventually(are_failed, 120.0, f"{agent!r} has {count} members", interval_s=0.5)


def send_gossip(agent: Agent, messages: Iterable[Message]) -> None:
    """Send messages to an agent by UDP."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for packet in seal_packet([encode(message) for message in messages], checksum=False, fmt=PLAIN):
            udp.sendto(packet, (agent.bind.host, agent.bind.port))
