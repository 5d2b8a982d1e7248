"""An ack is evidence of a detector that ran within the last two seconds: real agents, and a peer that only pings."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from serfmp.wire.messages import Ack, Alive, Message, Ping, Suspect, decode_packet_message, encode
from serfmp.wire.packet import Opened, PacketFormat, open_packet, seal_packet
from tests.events.stage import process_is_there
from tests.harness import Agent, Launcher, eventually

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0


@pytest.fixture
def agent(launch: Launcher) -> Agent:
    return launch.serfmp("one")


@pytest.fixture
def peer(agent: Agent) -> Iterator[Peer]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((agent.bind.host, 0))
        peer = Peer(agent, sock)
        eventually(peer.ping, DEADLINE_S, "the agent answers")
        yield peer


class Peer:
    """Pings an agent."""

    def __init__(self, agent: Agent, sock: socket.socket) -> None:
        self.target = (agent.bind.host, agent.bind.port)
        self.node = agent.node
        self.sequence = 0
        self.sock = sock

    def ping(self, *others: Message, wait: float = 0.2) -> list[Message]:
        """Return the messages of the packet with the ack, or nothing if it does not come within `wait` seconds."""
        self.sequence += 1
        parts = [encode(message) for message in (Ping(self.sequence, self.node), *others)]
        self.sock.sendto(seal_packet(parts, False, PacketFormat())[0], self.target)
        deadline = time.monotonic() + wait
        while (left := deadline - time.monotonic()) > 0:
            self.sock.settimeout(left)
            with suppress(TimeoutError):
                opened = open_packet(self.sock.recv(65536), PacketFormat(), 1 << 20)
                assert isinstance(opened, Opened)
                messages = [decode_packet_message(part) for part in opened.parts]
                if any(isinstance(message, Ack) and message.sequence == self.sequence for message in messages):
                    return messages
        return []


def test_acks_end_when_the_detector_does_not_run(agent: Agent, peer: Peer) -> None:
    (detector,) = agent.pids_by_role()["detector"]
    # The supervisor would replace the detector so soon that acks hardly pause.
    os.kill(agent.pid, signal.SIGSTOP)
    os.kill(detector, signal.SIGSTOP)
    try:
        # How long acks go on is tested in tests/io/gossip/test_ack_responder.py: here a busy machine delays them, too.
        eventually(lambda: not peer.ping(wait=1.0), DEADLINE_S, "no ack")
        os.kill(detector, signal.SIGCONT)
        eventually(peer.ping, DEADLINE_S, "the detector answers")
    finally:
        os.kill(agent.pid, signal.SIGCONT)


def test_acks_go_on_while_a_killed_detector_is_replaced(agent: Agent, peer: Peer) -> None:
    for _ in range(3):
        eventually(peer.ping, DEADLINE_S, "it answers")
        (detector,) = eventually(lambda: agent.pids_by_role().get("detector", []), DEADLINE_S, "there is a detector")
        os.kill(detector, signal.SIGKILL)
        while agent.pids_by_role().get("detector", [detector]) == [detector]:
            assert peer.ping(wait=DEADLINE_S)


def test_no_process_answers_without_a_supervisor(agent: Agent, peer: Peer) -> None:
    pids = [pid for pids in agent.pids_by_role().values() for pid in pids]
    os.kill(agent.pid, signal.SIGKILL)
    eventually(lambda: not list(filter(process_is_there, pids)), DEADLINE_S, "all processes have ended")
    assert not peer.ping()


def test_an_ack_for_a_ping_that_accuses_carries_the_refutation(peer: Peer) -> None:
    answer = peer.ping(Suspect(1, "one", "two"), wait=DEADLINE_S)
    (alive,) = [message for message in answer if isinstance(message, Alive) and message.node == "one"]
    assert alive.incarnation > 1
