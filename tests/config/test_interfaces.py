"""The address of an interface that `-iface` binds, and the address that is advertised without `-bind`."""

from __future__ import annotations

import errno
import socket
import sys

import psutil
import pytest

from serfmp.config.interfaces import interface_address, list_addresses, require_interface
from serfmp.errors import UserError
from tests.harness import Launcher, LoopbackAllocator, RpcError
from tests.harness.network import NetworkNamespace

LOOPBACK = next(
    name
    for name, addresses in psutil.net_if_addrs().items()
    if any(entry.family == socket.AF_INET and entry.address == "127.0.0.1" for entry in addresses)
)


def test_the_first_usable_address_of_the_interface_is_bound_and_printed() -> None:
    printed: list[str] = []
    assert interface_address(LOOPBACK, "0.0.0.0", printed.append) == "127.0.0.1"
    assert printed == [f"==> Using interface '{LOOPBACK}' address '127.0.0.1'"]
    assert interface_address(LOOPBACK, "127.0.0.1", printed.append) == "127.0.0.1"
    assert len(printed) == 1


def test_what_the_interface_has_not_is_refused() -> None:
    with pytest.raises(UserError, match="no such network interface"):
        require_interface("nope0")
    require_interface(LOOPBACK)
    with pytest.raises(UserError, match=f"^Interface '{LOOPBACK}' has no '192.0.2.7' address$"):
        interface_address(LOOPBACK, "192.0.2.7", print)
    with pytest.raises(UserError, match=r"^Interface 'nope0' has no addresses$"):
        interface_address("nope0", "0.0.0.0", print)


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        # Where the real agent finds an address, it finds the same one.
        (
            ("addr add 172.17.0.1/16 dev lan0", "addr add 10.64.0.1/24 dev lan1", "route add default via 10.64.0.2"),
            "10.64.0.1",
        ),
        (("addr add 172.17.0.1/16 dev lan0", "addr add 10.64.0.1/24 dev lan1", "link set lan0 down"), "10.64.0.1"),
        (("addr add 172.17.0.1/16 dev lan0", "addr add 10.64.0.1/24 dev lan1"), "172.17.0.1"),
        (
            (
                *("addr add 172.17.0.1/16 dev lan0", "addr add 10.64.0.1/24 dev lan1"),
                *("route add default via 172.17.0.2 metric 200", "route add default via 10.64.0.2 metric 100"),
            ),
            "10.64.0.1",
        ),
        (("addr add 100.64.0.5/10 dev lan0",), "100.64.0.5"),
        (("addr add 100.64.0.5/10 dev lan0", "addr add 10.64.0.1/24 dev lan1"), "10.64.0.1"),
        (
            ("addr add 172.17.0.1/16 dev lan0", "addr add 100.64.0.5/10 dev lan1", "route add default via 100.64.0.2"),
            "100.64.0.5",
        ),
        (("addr add fd00:64::1/64 dev lan0 nodad",), "fd00:64::1"),
        (
            (
                *("addr add fd00:1::1/64 dev lan0 nodad", "addr add fd00:2::1/64 dev lan1 nodad"),
                "-6 route add default via fd00:2::2",
            ),
            "fd00:2::1",
        ),
        (
            (
                *("addr add 172.17.0.1/16 dev lan0", "addr add fd00:64::1/64 dev lan1 nodad"),
                "-6 route add default via fd00:64::2",
            ),
            "172.17.0.1",
        ),
        # An address with a label has the routes and the state of its interface, and comes after its other addresses.
        (
            (
                *("addr add 172.17.0.1/16 dev lan0", "addr add 8.8.4.1/24 dev lan1"),
                *("addr add 10.64.0.1/24 dev lan1 label lan1:vip", "route add default via 8.8.4.2"),
            ),
            "10.64.0.1",
        ),
        (("addr add 10.64.0.9/32 dev lan0 label lan0:0", "addr add 10.64.0.1/24 dev lan0"), "10.64.0.1"),
        (("addr add 10.64.0.1/24 dev lan0 label lan0vip",), "10.64.0.1"),
        (("addr add 10.64.0.1/24 dev lan0 label lan0:1", "link set lan0 down"), "no private address"),
        (("addr add 8.8.4.1/24 dev lan0", "route add default via 8.8.4.2"), "no private address"),
    ],
)
def test_the_address_of_the_default_route_is_advertised_unless_bind_names_one(
    commands: tuple[str, ...], expected: str
) -> None:
    code = (
        "from serfmp.agent.sockets import advertised_address; from serfmp.errors import UserError\n"
        "from serfmp.wire.address import to_text\n"
        "try: print(to_text(advertised_address('0.0.0.0', '')))\n"
        "except UserError: print('no private address')"
    )
    with NetworkNamespace() as network:
        network.add_interface("lan0")
        network.add_interface("lan1")
        network.ip(*commands)
        assert network.run(sys.executable, "-c", code).strip() == expected


@pytest.mark.integration
@pytest.mark.root
def test_an_interface_has_the_addresses_of_its_labels_and_a_label_only_its_own() -> None:
    code = (
        "from serfmp.config.interfaces import interface_address\n"
        "for name, bind in [('lan1', '0.0.0.0'), ('lan1', '10.1.0.9'), ('lan1:a', '0.0.0.0'), ('lan10', '0.0.0.0')]:\n"
        "    print(interface_address(name, bind, len))"
    )
    with NetworkNamespace() as network:
        network.add_interface("lan1")
        network.add_interface("lan10")
        network.ip("addr add 10.1.0.9/32 dev lan1 label lan1:a", "addr add 10.1.0.1/24 dev lan1")
        network.ip("addr add 10.10.0.9/24 dev lan10 label lan10:a")
        assert network.run(sys.executable, "-c", code).split() == ["10.1.0.1", "10.1.0.9", "10.1.0.9", "10.10.0.9"]


@pytest.mark.integration
def test_an_agent_speaks_the_configured_protocol(launch: Launcher) -> None:
    old, new = launch.serfmp("old", extra=["-protocol=4"]), launch.serfmp("new")
    new.join(old)
    for agent in (old, new):
        agent.wait_statuses({"old": "alive", "new": "alive"}, 60)
        assert {name: member.versions[5] for name, member in agent.members().items()} == {"old": 4, "new": 5}


@pytest.mark.integration
@pytest.mark.interop
def test_agents_of_both_kinds_meet_over_ipv6(launch: Launcher, loopback: LoopbackAllocator) -> None:
    ours = launch.serfmp("ours", bind=loopback.endpoint("::1"), rpc=loopback.endpoint("::1"))
    real = launch.serf("real", bind=loopback.endpoint("::1"), rpc=loopback.endpoint("::1"))
    real.join(ours)
    for agent in (ours, real):
        agent.wait_statuses({"ours": "alive", "real": "alive"}, 60)
        assert {member.address for member in agent.members().values()} == {"::1"}


@pytest.mark.integration
def test_an_agent_outside_its_allowed_networks_warns_and_joins_no_member(launch: Launcher) -> None:
    agent, other = launch.serfmp("agent", extra=["-allowed-network=10.0.0.0/8"]), launch.serfmp("other")
    agent.wait_log(f"The advertised address {agent.bind.host} is outside allowed_networks", 60)
    with pytest.raises(RpcError, match=f"{other.bind} is outside allowed_networks"):
        agent.join(other)
    assert list(agent.members()) == ["agent"]


def test_addresses_are_found_where_link_speeds_cannot_be_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(errno.ENOTTY, "Inappropriate ioctl for device")

    expected = {own.address for own in list_addresses()}
    monkeypatch.setattr(psutil, "net_if_stats", refuse)
    assert {own.address for own in list_addresses() if own.is_up} == expected != set()
