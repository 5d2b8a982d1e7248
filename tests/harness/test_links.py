"""Real packets between linked hosts have the round trip, loss and rate of their link."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness import eventually
from tests.harness.cluster import wait_alive
from tests.harness.links import Link, linked_sites

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux]

HEADERS = 28
"""Bytes of the IP and UDP headers."""


@pytest.fixture
def network():
    with linked_sites() as network:
        yield network


def test_each_pair_of_sites_has_its_own_round_trip_which_can_change(network):
    home, neighbor, near, far = map(network.add_host, ["home", "home", "near", "far"])
    network.set_link("home", "near", Link(round_trip_ms=80, jitter_ms=10))
    network.set_link("far", "home", Link(round_trip_ms=300))
    assert network.check_round_trip(home, neighbor) <= 10
    assert 70 <= network.check_round_trip(home, near) <= 100
    assert 300 <= network.check_round_trip(home, far) <= 310
    network.set_link("home", "far", Link(round_trip_ms=40))
    assert 40 <= network.check_round_trip(far, home) <= 50


def test_a_link_loses_its_share_and_both_ends_count_their_bytes(network):
    one, other = network.add_host("a"), network.add_host("b")
    network.set_link("a", "b", Link(loss=0.25))
    with one.udp_socket() as sender, other.udp_socket() as receiver:
        for _ in range(160):  # few enough for the receiver's buffer
            sender.sendto(b"maybe", receiver.getsockname())
        eventually(lambda: one.traffic().sent == 160 * (HEADERS + 5), 60, "the relay has all packets")
        network.set_link("a", "b", Link())
        sender.sendto(b"final", receiver.getsockname())
        receiver.settimeout(60)
        arrived = len(list(iter(lambda: receiver.recv(100), b"final")))
    assert 100 <= arrived <= 140
    assert other.traffic() == (0, (arrived + 1) * (HEADERS + 5))


def test_a_lost_host_neither_sends_nor_receives(network):
    one, other = network.add_host("a"), network.add_host("a")
    with one.udp_socket() as here, other.udp_socket() as there:

        def exchange(text):
            here.sendto(text, there.getsockname())
            there.sendto(text, here.getsockname())

        other.lose()
        exchange(b"lost")
        eventually(lambda: one.traffic().sent and other.traffic().sent, 60, "the relay has both packets")
        other.reconnect()
        exchange(b"back")
        for receiver in (here, there):
            receiver.settimeout(60)
            assert receiver.recv(100) == b"back"


def test_tcp_arrives_whole_and_no_faster_than_the_rate(network):
    one, other = network.add_host("a"), network.add_host("b")
    network.set_link("a", "b", Link(round_trip_ms=20, kbit_per_s=1600))
    data = bytes(range(250)) * 800
    with other.entered():
        server = socket.create_server((other.address, 0))
    with one.entered():
        client = socket.create_connection(server.getsockname(), 60)
    with (
        server,
        client,
        server.accept()[0] as accepted,
        accepted.makefile("rb") as stream,
        ThreadPoolExecutor() as pool,
    ):
        accepted.settimeout(60)
        began = time.monotonic()
        pool.submit(client.sendall, data)
        assert stream.read(len(data)) == data
        assert time.monotonic() - began >= 1


@pytest.mark.interop
def test_agents_form_a_cluster_over_a_link(network, launch):
    near, far = network.add_host("a"), network.add_host("b")
    network.set_link("a", "b", Link(round_trip_ms=100))
    ours = launch.serfmp("ours", profile="lan", **near.options())
    wait_alive([ours, launch.serf("theirs", profile="lan", join=[ours], **far.options())])
    assert min(*near.traffic(), *far.traffic()) > 0
