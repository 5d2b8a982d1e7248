"""The contract of the calls for interfaces and multicast, on each back end. No packet leaves the loopback interface."""

import socket

import psutil
import pytest

from serfmp.system import interfaces
from serfmp.system.machine import system_and_architecture

GROUP = "239.255.79.46"


def test_an_interface_has_an_index_under_the_name_that_psutil_gives_it() -> None:
    indexes = {index for index, _name in socket.if_nameindex()}
    assert {interfaces.interface_index(name) for name in psutil.net_if_stats()} <= indexes
    with pytest.raises(OSError):  # noqa: PT011
        interfaces.interface_index("no-such-one")


@pytest.mark.parametrize("version", [4, 6])
def test_default_routes_lead_through_interfaces_of_the_host(version) -> None:
    assert set(interfaces.default_route_metrics(version, 1000)) <= set(psutil.net_if_addrs())


def test_two_sockets_on_one_port_get_the_packets_of_their_group() -> None:
    [name] = [name for name, own in psutil.net_if_addrs().items() if any(one.address == "127.0.0.1" for one in own)]
    loopback = interfaces.interface_index(name), socket.inet_aton("127.0.0.1")
    first, second, sender = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(3))
    with first, second, sender:
        port = 0
        for sock in (first, second):
            interfaces.share_port(sock)
            sock.bind((GROUP if interfaces.CAN_BIND_GROUP else "0.0.0.0", port))
            port = sock.getsockname()[1]
            interfaces.join_group(sock, GROUP, *loopback)
            sock.settimeout(30)
        interfaces.set_multicast_interface(sender, *loopback)
        interfaces.forbid_fragments(sender)
        sender.sendto(b"question", (GROUP, port))
        assert [first.recv(100), second.recv(100)] == [b"question"] * 2


def test_the_machine_has_the_names_of_go() -> None:
    system, architecture = system_and_architecture()
    assert system in {"linux", "darwin", "windows"}
    assert architecture in {"amd64", "arm64"}
