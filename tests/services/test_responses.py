"""What an HTTP check reads from a response, however the network divides it."""

import random

import pytest

from serfmp.services.responses import KEPT_LIMIT, Response

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(
    ("data", "status", "body", "is_complete"),
    [
        (OK + b"content-length: 2\r\n\r\nok", 200, b"ok", True),
        (OK + b"Content-Length: 9\r\n\r\nhalf", 200, b"half", False),
        (CHUNKED + b"2\r\nok\r\n3;a=b\r\nay\n\r\n0\r\n\r\n", 200, b"okay\n", True),
        (CHUNKED + b"0\r\n\r\n", 200, b"", True),
        (CHUNKED + b"no chunk", 200, b"no chunk", False),
        (b"HTTP/1.0 503\n\nbusy", 503, b"busy", False),
        (b"\r\nHTTP/1.1  200  OK\r\nA b: c\r\n\r\n", 200, b"", False),
        (b"HTTP/1.1 103 Hints\r\nA: b\r\n\r\n" + OK + b"Content-Length: 1\r\n\r\nx", 200, b"x", True),
        (b"HTTP/1.1 204 No Content\r\n\r\n", 204, b"", True),
        (OK + b"X: " + b"x" * KEPT_LIMIT, 200, b"", False),
        (OK + b"X: y\r\n", 0, b"", False),
    ],
    ids=lambda value: str(value)[:40],
)
def test_status_body_and_end_do_not_depend_on_the_packets(data, status, body, is_complete):
    for seed in range(10):
        chance, response, rest = random.Random(seed), Response(), data
        while rest:
            assert not response.is_complete
            size = chance.randint(1, max(1, len(data) * seed // 10 + len(data) // 100))
            response.add(rest[:size])
            rest = rest[size:]
        assert (response.status, response.body(), response.is_complete) == (status, body, is_complete)
        assert not response.is_invalid


@pytest.mark.parametrize(
    "data",
    [b"SSH-2.0", b"\x15\x03\x01", b"HTTP/2 200\r\n", b"HTTP/1.1 2000\r\n", b"HTTP/1.1 100\r\n\r\n" * KEPT_LIMIT],
    ids=lambda value: str(value)[:30],
)
def test_other_bytes_are_invalid_without_waiting_for_more(data):
    response = Response()
    response.add(data)
    assert (response.status, response.is_invalid) == (0, True)
