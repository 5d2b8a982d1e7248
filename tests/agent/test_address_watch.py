"""The host's address changes while the agent runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import psutil
import pytest

from serfmp.agent.address_watch import POLL_INTERVAL
from tests.harness import Endpoint
from tests.harness.network import NetworkNamespace
from tests.harness.waiting import let_pass

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.harness import Agent, Launcher

pytestmark = [pytest.mark.integration, pytest.mark.root]

DEADLINE_S = 60.0
PEER, OTHER_PEER = Endpoint("10.8.0.1", 7946), Endpoint("10.8.0.2", 7946)


@pytest.fixture
def network() -> Iterator[NetworkNamespace]:
    with NetworkNamespace() as network:
        for name in ("lan", "peers"):
            network.add_interface(name)
        network.ip("addr add 10.9.0.1/24 dev lan", "route add default via 10.9.0.9")
        network.ip(*(f"addr add {peer.host}/24 dev peers" for peer in (PEER, OTHER_PEER)))
        yield network


def start(launch: Launcher, network: NetworkNamespace, name: str, bind: Endpoint, kind: str = "serfmp") -> Agent:
    agent: Agent = getattr(launch, kind)(
        name,
        bind=bind,
        rpc=Endpoint(f"127.0.0.{1 + int(bind.host[-1])}", 7373),
        join=[] if bind == PEER else [str(PEER)],
        prefix=network.prefix,
        wait=False,
    )
    agent.wait_log(f"EventMemberJoin: {name}", DEADLINE_S)
    return agent


@pytest.mark.parametrize("kind", ["serfmp", pytest.param("serf", marks=pytest.mark.interop)])
def test_members_learn_the_new_address(launch: Launcher, network: NetworkNamespace, kind: str) -> None:
    peers = [start(launch, network, f"peer{peer.host[-1]}", peer, kind) for peer in (PEER, OTHER_PEER)]
    agent = start(launch, network, "agent", Endpoint("0.0.0.0", 8946))
    for peer in peers:
        peer.wait_log("EventMemberJoin: agent 10.9.0.1", DEADLINE_S)
    network.ip("addr del 10.9.0.1/24 dev lan", "addr add 10.9.0.2/24 dev lan")
    agent.wait_log("no longer has the advertised address 10.9.0.1; advertising 10.9.0.2 instead", DEADLINE_S)
    for peer in peers:
        peer.wait_log("EventMemberJoin: agent 10.9.0.2", DEADLINE_S)


def test_a_late_lease_replaces_the_address_of_a_bridge(launch: Launcher, network: NetworkNamespace) -> None:
    start(launch, network, "peer", PEER)
    network.ip("addr del 10.9.0.1/24 dev lan")
    agent = start(launch, network, "agent", Endpoint("0.0.0.0", 8946))
    agent.wait_log("EventMemberJoin: agent 10.8.0.1", DEADLINE_S)
    network.ip("addr add 10.9.0.2/24 dev lan", "route add default via 10.9.0.9")
    agent.wait_log("A better address than 10.8.0.1 is now available; advertising 10.9.0.2 (lan)", DEADLINE_S)


def test_a_host_that_keeps_only_its_ipv6_address_waits_for_another_ipv4_address(
    launch: Launcher, network: NetworkNamespace
) -> None:
    start(launch, network, "peer", PEER)
    network.ip("addr add fd00:9::1/64 dev lan nodad")
    agent = start(launch, network, "agent", Endpoint("0.0.0.0", 8946))
    network.ip("addr del 10.9.0.1/24 dev lan")
    agent.wait_log("waiting for another IPv4 address", DEADLINE_S)
    network.ip("addr add 10.9.0.2/24 dev lan")
    agent.wait_log("advertising 10.9.0.2 instead", DEADLINE_S)


def test_an_address_that_the_operator_chose_is_kept_and_its_loss_is_logged(
    launch: Launcher, network: NetworkNamespace
) -> None:
    agent = start(launch, network, "agent", PEER)
    network.ip("addr del 10.8.0.1/24 dev peers")
    agent.wait_log(
        "no longer has the advertised address 10.8.0.1, so other members cannot reach this agent", DEADLINE_S
    )
    network.ip("addr add 10.8.0.1/24 dev peers")
    agent.wait_log("advertised address 10.8.0.1 is assigned to this host again", DEADLINE_S)


def test_an_agent_moves_away_from_a_bridge_but_never_from_a_tunnel_to_one(launch: Launcher) -> None:
    with NetworkNamespace() as network:
        for name in ("docker0", "tunnel", "docker1"):  # of equal addresses, the agent prefers the first
            network.add_interface(name)
        network.ip("addr add 172.18.0.1/16 dev docker1")
        bind, rpc = Endpoint("0.0.0.0", 8946), Endpoint("127.0.0.1", 7373)
        agent = launch.serfmp("agent", bind=bind, rpc=rpc, prefix=network.prefix, wait=False)
        agent.wait_log("EventMemberJoin: agent 172.18.0.1", DEADLINE_S)
        network.ip("addr add 10.7.0.1/24 dev tunnel")
        agent.wait_log("advertising 10.7.0.1 (tunnel)", DEADLINE_S)
        network.ip("addr add 172.17.0.1/16 dev docker0")
        let_pass(3 * POLL_INTERVAL)
        assert "172.17.0.1" not in agent.log()


@pytest.mark.quiet
def test_many_interfaces_cost_little_cpu_and_do_not_delay_a_lease(launch: Launcher, network: NetworkNamespace) -> None:
    network.ip("addr del 10.9.0.1/24 dev lan", *(f"link add a{n} type veth peer name b{n}" for n in range(500)))
    bind, rpc = Endpoint("0.0.0.0", 8946), Endpoint("127.0.0.1", 7373)
    agent = launch.serfmp("agent", bind=bind, rpc=rpc, prefix=network.prefix, wait=False)
    agent.wait_log("EventMemberJoin: agent 10.8.0.1", DEADLINE_S)
    supervisor = psutil.Process(agent.pid)
    let_pass(3 * POLL_INTERVAL)
    before = sum(supervisor.cpu_times()[:2])
    let_pass(8 * POLL_INTERVAL)
    assert sum(supervisor.cpu_times()[:2]) - before < 0.15
    network.ip("addr add 10.9.0.2/24 dev lan", "route add default via 10.9.0.9")
    agent.wait_log("advertising 10.9.0.2 (lan)", 8 * POLL_INTERVAL)
