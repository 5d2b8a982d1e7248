"""A stranger sends events with false Lamport times to a cluster of both kinds of agents."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from serfmp.detector.serf.clock import HALF
from serfmp.wire.messages import User, encode
from serfmp.wire.msgpack_raw import LTIME_MAX
from serfmp.wire.serf_messages import UserEvent, encode_serf
from tests.harness import Agent, Launcher, eventually
from tests.harness.files import lines

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0


def send_event(agent: Agent, ltime: int) -> None:
    packet = encode(User(encode_serf(UserEvent(ltime, "lie", b"", coalesce=False))))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
        stranger.sendto(packet, (agent.bind.host, agent.bind.port))


def start(launch: Launcher, directory: Path, kinds: dict[str, str]) -> list[Agent]:
    """Start agents that append the payload of each event `deploy`, or `lie`, to a file of their name."""
    agents: list[Agent] = []
    for name, kind in kinds.items():
        handlers = [
            f'user:deploy=echo "$(cat)" >> {directory}/{name}',
            f"user:lie=echo lie >> {directory}/{name}",
        ]
        agents.append(getattr(launch, kind)(name, join=agents[:1], handlers=handlers))
    for agent in agents:
        agent.wait_statuses(dict.fromkeys(kinds, "alive"), DEADLINE_S)
    return agents


def wait_for(directory: Path, agents: list[Agent], expected: list[str]) -> None:
    def arrived() -> bool:
        return all(lines(directory / agent.node) == expected for agent in agents)

    eventually(arrived, DEADLINE_S, f"{expected} in the files of all")


def test_both_kinds_follow_a_false_time_and_hear_later_events(launch: Launcher, tmp_path: Path) -> None:
    agents = start(launch, tmp_path, {"one": "serfmp", "two": "serf", "three": "serfmp"})
    send_event(agents[0], HALF)
    expected = ["lie"]
    wait_for(tmp_path, agents, expected)
    for agent in agents * 2:
        agent.event("deploy", b"v1", coalesce=False)
        expected.append("v1")
        wait_for(tmp_path, agents, expected)


def test_a_real_agent_at_the_last_lamport_time_does_not_disturb_ours(launch: Launcher, tmp_path: Path) -> None:
    agents = start(launch, tmp_path, {"one": "serfmp", "two": "serf", "three": "serfmp"})
    ours = [agents[0], agents[2]]
    send_event(agents[1], LTIME_MAX)
    wait_for(tmp_path, [agents[1]], ["lie"])
    agents[0].join(agents[1])
    expected: list[str] = []
    for agent in ours * 2:
        agent.event("deploy", b"v1", coalesce=False)
        expected.append("v1")
        wait_for(tmp_path, ours, expected)
