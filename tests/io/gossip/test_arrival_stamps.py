"""Options of sockets that a system may lack."""

import socket
import struct
import time

import pytest

from serfmp.system.linux.sockets import STAMP_SPACE, queue_icmp_errors, read_stamp, stamp_packets

pytestmark = pytest.mark.linux


def test_a_packet_has_the_time_of_its_arrival() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(60)
        stamp_packets(sock)
        before = time.time()
        sock.sendto(b"x", sock.getsockname())
        stamp = read_stamp(sock.recvmsg(1, STAMP_SPACE)[1])
    assert stamp is not None
    assert before - 0.001 <= stamp <= time.time() + 0.001


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (struct.pack("=qq", 1_800_000_000, 500_000_000), 1_800_000_000.5),
        (struct.pack("=ii", 1_800_000_000, 500_000_000), 1_800_000_000.5),
        (struct.pack("=II", 2**31 + 1, 0), 2**31 + 1),
        (bytes(12), None),
    ],
    ids=["64-bit", "32-bit", "32-bit-after-2038", "unknown"],
)
def test_stamps_of_each_size_are_read(data: bytes, expected: float | None) -> None:
    assert read_stamp([(socket.SOL_SOCKET, 35, data)]) == expected


def test_a_socket_without_an_error_queue_stays_usable() -> None:
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM)
    with sender, receiver:
        queue_icmp_errors(receiver, is_on=True)
        sender.send(b"x")
        data, ancillary, *_ = receiver.recvmsg(1, STAMP_SPACE)
    assert (data, read_stamp(ancillary)) == (b"x", None)
