"""The contract of the bus between processes, with each transport that the system has."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq

from serfmp.system.bus import open_bus
from serfmp.system.sockets import HAS_UNIX_SOCKETS

DEADLINE_MS = 30_000


class Stage:
    """A bus, and the sockets of the processes."""

    def __init__(self, stack, over_tcp):
        self.directory = stack.enter_context(tempfile.TemporaryDirectory())  # pytest's is too long for macOS
        self.endpoints, self._listeners = open_bus(self.directory, over_tcp=over_tcp)
        for listener in self._listeners.values():
            stack.enter_context(listener)
        self._context = stack.enter_context(zmq.Context())
        self._stack = stack

    def socket(self, kind):
        sock = self._stack.enter_context(self._context.socket(kind))
        sock.linger, sock.reconnect_ivl, sock.immediate = 0, 5, 1
        sock.rcvtimeo = sock.sndtimeo = DEADLINE_MS
        return sock

    def bind(self, generation):
        sock = self.socket(zmq.PULL)
        inherited = {name: own.dup().detach() for name, own in self._listeners.items() if name == "packets"}
        self.endpoints.inherit(inherited).bind(sock, "packets", generation)
        return sock

    def connect(self, generation):
        sock = self.socket(zmq.PUSH)
        self.endpoints.connect(sock, "packets", generation)
        return sock

    def wait_for_refusal(self, sock):
        """Wait until an attempt of a socket to connect has failed."""
        with sock.get_monitor_socket(zmq.EVENT_CONNECT_RETRIED) as monitor:
            assert monitor.poll(DEADLINE_MS)
            sock.disable_monitor()


@pytest.fixture(params=[True, False] if HAS_UNIX_SOCKETS else [True], ids=lambda tcp: "tcp" if tcp else "ipc")
def stage(request) -> Iterator[Stage]:
    with ExitStack() as stack:
        yield Stage(stack, request.param)


def test_a_process_may_connect_before_the_detector_has_bound(stage) -> None:
    sender = stage.connect(1)
    assert not sender.poll(0, zmq.POLLOUT)
    receiver = stage.bind(1)
    sender.send(b"hello")
    assert receiver.recv() == b"hello"


def test_a_connection_for_an_earlier_detector_does_not_reach_its_successor(stage) -> None:
    receiver = stage.bind(2)
    stale, current = stage.connect(1), stage.connect(2)
    current.send(b"current")
    assert receiver.recv() == b"current"
    stage.wait_for_refusal(stale)
    assert not stale.poll(0, zmq.POLLOUT)


def test_only_the_files_of_earlier_detectors_are_removed(stage) -> None:
    for generation in (1, 2):
        stage.bind(generation)
    stage.endpoints.remove_older(2)
    assert [path.name for path in Path(stage.directory).iterdir()] == ([] if stage.endpoints.ports else ["packets.2"])


def test_a_port_takes_nothing_from_a_peer_without_the_secret() -> None:
    with ExitStack() as stack:
        stage = Stage(stack, over_tcp=True)
        receiver = stage.bind(1)
        plain, other_secret = stage.socket(zmq.PUSH), stage.socket(zmq.PUSH)
        plain.immediate = other_secret.immediate = 0
        monitor = stack.enter_context(receiver.get_monitor_socket(zmq.EVENT_DISCONNECTED))
        plain.connect(f"tcp://127.0.0.1:{stage.endpoints.ports['packets']}")
        plain.send(b"plain")
        assert monitor.poll(DEADLINE_MS)
        receiver.disable_monitor()
        type(stage.endpoints)("", stage.endpoints.ports, bytes(32)).connect(other_secret, "packets", 1)
        other_secret.send(b"other secret")
        stage.wait_for_refusal(other_secret)
        stage.connect(1).send(b"ours")
        assert receiver.recv() == b"ours"
        assert not receiver.poll(0)
