"""Accepting connections. Runs on each back end."""

import socket
import struct

from serfmp.io.listener import Listener
from serfmp.process.loop import Loop


def test_connections_that_were_reset_while_they_waited_are_no_shortage() -> None:
    loop, accepted, shortages = Loop(), {}, []
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(3):
            with socket.create_connection(server.getsockname()) as client:
                size = len(client.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8))
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii" if size == 8 else "HH", 1, 0))

        def on_connection(sock, address):
            with sock:
                accepted[address] = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

        Listener(loop, server, on_connection, shortages.append, per_iteration=8, no_delay=True).start()
        with socket.create_connection(server.getsockname()) as client:
            deadline = loop.clock() + 30
            while client.getsockname() not in accepted and loop.clock() < deadline:
                loop.run_once()
            assert accepted[client.getsockname()]
    assert shortages == []


def test_the_kernel_probes_idle_clients() -> None:
    loop, accepted = Loop(), []
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        Listener(loop, server, lambda sock, _: accepted.append(sock), per_iteration=1, no_delay=True).start()
        deadline = loop.clock() + 30
        while not accepted and loop.clock() < deadline:
            loop.run_once()
        with accepted[0] as connection:
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
