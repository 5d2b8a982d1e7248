"""TCP and HTTP checks against servers that answer in usual and unusual ways."""

import socket
import threading
from contextlib import contextmanager, suppress

import pytest

from serfmp.events.executors.probe import RESPONSE_LIMIT, ProbeRun
from serfmp.process.loop import Loop
from tests.events.test_scripts import open_descriptors, run_until

OK = b"HTTP/1.1 200 OK\r\n"


@contextmanager
def server(response, *, closes=False, host="127.0.0.1"):
    """Yield the port of a server that answers one request, and the list of its requests."""
    requests = []

    def serve():
        with listener.accept()[0] as connection, suppress(OSError):
            requests.append(connection.recv(4096))
            connection.sendall(response)
            if not closes:
                connection.recv(1)

    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield listener.getsockname()[1], requests
        thread.join(60)


def probe(port, path, host="127.0.0.1"):
    loop, results = Loop(), []
    ProbeRun(loop, host, port, path, results.append)
    run_until(loop, lambda: results)
    return results[0]


@pytest.mark.parametrize(
    ("response", "closes", "reason", "output"),
    [
        (OK + b"Content-Length: 2\r\n\r\nok", False, "", b"ok"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", False, "", b"ok"),
        (b"HTTP/1.0 200\n\nok", True, "", b"ok"),
        (b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", False, "", b""),
        (OK + b"\r\n" + b"x" * 2 * RESPONSE_LIMIT, False, "", b"x" * 512),
        (b"HTTP/1.1 302 Found\r\nLocation: /\r\nContent-Length: 0\r\n\r\n", False, "HTTP status 302 Found", b""),
        (b"HTTP/1.1 503 Busy\r\n\r\nno database", True, "HTTP status 503 Busy", b"no database"),
        (OK + b"Content-Length: 9\r\n\r\nhalf", True, "invalid HTTP response from", b"half"),
        (OK + b"X: " + b"x" * 2 * RESPONSE_LIMIT, False, "invalid HTTP response from", b""),
        (b"SSH-2.0-OpenSSH\r\n\r\n", False, "invalid HTTP response from", b""),
        (b"", True, "closed the connection without a response", b""),
    ],
    ids=lambda value: str(value)[:30],
)
def test_only_a_complete_response_with_2xx_passes(response, closes, reason, output):
    with server(response, closes=closes) as (port, _):
        result = probe(port, "/health")
    assert reason in result.reason if reason else result.reason == ""
    assert result.output == output


def test_the_request_names_the_path_and_the_address():
    if not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6")
    with server(OK + b"\r\n", closes=True, host="::1") as (port, requests):
        assert probe(port, "/a?b=%20", "::1").reason == ""
    assert requests[0].startswith(b"GET /a?b=%%20 HTTP/1.1\r\nHost: [::1]:%d\r\n" % port)


def test_a_tcp_check_sends_nothing_and_fails_without_a_listener():
    with server(b"") as (port, requests):
        assert probe(port, "").reason == ""
    assert requests == [b""]
    assert probe(port, "").reason == f"connect to 127.0.0.1:{port}: connection refused"


def test_a_stopped_check_names_what_is_missing_and_closes_its_socket():
    loop, results = Loop(), []
    before = open_descriptors()
    with server(b"") as (port, requests):
        run = ProbeRun(loop, "127.0.0.1", port, "/", results.append)
        run_until(loop, lambda: requests)
        run.stop(1.0, "is cancelled")
    assert [result.reason for result in results] == [f"no complete response from 127.0.0.1:{port}"]
    assert open_descriptors() <= before
