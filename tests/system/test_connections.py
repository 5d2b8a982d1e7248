"""The contract of `serfmp.system.connections`, on each back end."""

import errno
import socket

import pytest

from serfmp.system import BACK_END
from serfmp.system.connections import network_error_text, prepare_to_connect


def connect(address):
    with socket.socket() as sock:
        sock.settimeout(60)
        prepare_to_connect(sock.fileno(), address[0])
        sock.connect(address)


def test_a_prepared_socket_connects_or_is_refused():
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        connect(address)
    with pytest.raises(ConnectionRefusedError):
        connect(address)


def test_only_a_missing_route_on_macos_names_the_permission():
    no_route = network_error_text(OSError(errno.EHOSTUNREACH, "No route to host"))
    assert no_route.startswith("no route to host")
    assert ("Local Network" in no_route) == (BACK_END == "posix")
    assert network_error_text(OSError(errno.ECONNREFUSED, "Connection refused")) == "connection refused"
