"""How fast an agent answers pings.

In a cluster, the gossip process reads a ping and answers it in one wake-up.
"""

from __future__ import annotations

import socket
import struct
import time
from typing import Final

from scripts.bench.bench import Bench
from serfmp.wire.messages import Ack, MessageType, Ping, decode_packet_message, encode
from serfmp.wire.packet import Opened, open_packet
from tests.harness import Agent
from tests.harness.gossip_capture import PLAIN, WHOLE

STALL_US: Final = 200_000
"""Microseconds without an answer after which the outstanding pings count as lost."""

CHECKED: Final = 1000
"""Number of answers that are decoded after a round."""


def measure(bench: Bench) -> None:
    """Ping an agent of each kind, in turns. It has a peer, because a lone agent leaves all pings to its detector."""
    table, seconds = bench.table(), bench.choose(1.0, short=0.2)
    agents = {kind: bench.cluster(kind, 2)[0] for kind in bench.kinds}
    pings = [encode(Ping(number, "node-0")) for number in range(1, int(150_000 * seconds))]
    for kind in bench.turns(bench.choose(4, short=1)):
        table.add("acks a second, 64 pings outstanding", kind, _flood(agents[kind], pings, 64, seconds))
        table.add("a ping and its ack, one at a time, µs", kind, 1e6 / _flood(agents[kind], pings, 1, seconds / 2))


def _flood(agent: Agent, pings: list[bytes], outstanding: int, seconds: float) -> float:
    """Send the next ping for each answer. Return the answers per second."""
    answers: list[bytes] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        # A timeout of Python would cost one more system call per packet.
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, STALL_US))
        udp.connect((agent.bind.host, agent.bind.port))
        began, free = time.perf_counter(), outstanding
        for ping in pings:
            if not free:
                try:
                    answers.append(udp.recv(2048))
                    free = 1
                except BlockingIOError:
                    free = outstanding
                if time.perf_counter() - began > seconds + (0 if answers else 30):
                    break
            udp.send(ping)
            free -= 1
        took = time.perf_counter() - began
    checked = answers[:: 1 + len(answers) // CHECKED]
    if not checked or len(set(map(_read_sequence, checked))) < len(checked):
        raise RuntimeError(f"{agent!r} did not answer each ping with one ack")
    return len(answers) / took


def _read_sequence(answer: bytes) -> int:
    opened = open_packet(answer, PLAIN, WHOLE)
    for part in opened.parts if isinstance(opened, Opened) else ():
        if part[0] == MessageType.ACK and isinstance(ack := decode_packet_message(part), Ack):
            return ack.sequence
    raise RuntimeError(f"the answer to a ping is no ack: {answer!r}")
