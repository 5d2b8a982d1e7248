"""The HTTP server with clients that are slow, idle, too many or wrong. The test runs the server's loop itself."""

import contextlib
import socket
import time
from collections import Counter

import pytest
from msgspec.structs import replace

from serfmp.io import http_server
from serfmp.io.http_connection import BEHIND_LIMIT, HEAD_LIMIT, TIME_LIMIT, HttpLimits
from serfmp.io.http_messages import HttpResponse, HttpStream, Wait
from serfmp.io.http_server import UNSENT_LIMIT, HttpServer
from serfmp.process.loop import Loop
from tests.harness import eventually

LIMITS = HttpLimits(clients=12, first_bytes=100.0, idle=1000.0)
BODY_LIMIT = 3 * HEAD_LIMIT
WITH_BODIES = pytest.mark.parametrize("site", [replace(LIMITS, takes_any_method=True, body=BODY_LIMIT)], indirect=True)
CHUNKED = "Transfer-Encoding: chunked"
LARGE = bytes(UNSENT_LIMIT // 4 + 1)


class Site:
    """A server whose clock the test can advance."""

    def __init__(self, stack, limits=LIMITS):
        self._stack = stack
        self.skipped = 0.0
        self.loop = Loop(lambda: time.monotonic() + self.skipped)
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.counters = Counter()
        self.handled = []
        self.is_changed = False
        self.server = HttpServer(self.loop, self.listener, self._handle, limits, self.counters, "x")

    def _handle(self, request):
        self.handled.append(request.path)
        if request.path == "/wait" and request.may_wait and not self.is_changed:
            return Wait("topic", 500.0)
        if request.method == "PUT":
            return HttpResponse(200, b"<%s>" % request.body)
        body = {"/shared": LARGE, "/stream": LARGE}.get(request.path, f"<{request.path}>".encode())
        response = HttpResponse(200, LARGE[1:] if request.path == "/own" else body)
        return HttpStream(response) if request.path == "/stream" else response

    def until(self, condition):
        def step():
            self.loop.skip_wait()
            self.loop.run_once()
            return condition()

        return eventually(step, 60, "the condition holds", interval_s=0)

    def connect(self, request=b""):
        count = len(self.server._clients)
        client = self._stack.enter_context(socket.create_connection(self.listener.getsockname()))
        client.sendall(request)
        client.setblocking(False)
        self.until(lambda: len(self.server._clients) > count or count == LIMITS.clients)
        return client

    def get(self, path):
        count = len(self.handled)
        client = self.connect(get(path))
        self.until(lambda: len(self.handled) > count)
        return client

    def read(self, client, end=None):
        """Return the bytes up to `end`, or until the server closes the connection."""
        data = bytearray()

        def is_complete():
            with contextlib.suppress(BlockingIOError):
                more = client.recv(1 << 20)
                data.extend(more)
                return data.endswith(end) if end else not more
            return False

        self.until(is_complete)
        return bytes(data)


def get(path, headers=""):
    return f"GET {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode()


def put(headers):
    return f"PUT / HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n".encode()


@pytest.fixture
def site(request):
    with contextlib.ExitStack() as stack:
        made = Site(stack, getattr(request, "param", LIMITS))
        yield made
        for connection in list(made.server._clients):
            connection.close()
        assert (made.server._unsent, made.server._holders, made.server._waiting) == (0, {}, {})


def test_pipelined_requests_are_answered_in_order_also_after_the_client_has_closed_its_side(site):
    client = site.connect(get("/a") + b"HEAD /b HTTP/1.1\r\nHost: x\r\n\r\n" + get("/c"))
    client.shutdown(socket.SHUT_WR)
    answers = site.read(client).split(b"HTTP/1.1 200 OK\r\n")[1:]
    assert [answer.partition(b"\r\n\r\n")[2] for answer in answers] == [b"</a>", b"", b"</c>"]


def test_a_request_may_arrive_byte_by_byte(site):
    client = site.connect()
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in get("/a"):
        client.send(bytes([byte]))
        site.until(lambda: True)
    assert site.read(client, b"</a>").startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"\x16\x03\x01 a TLS hello", 400),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET /\xff HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (get("/", "Content-Length: -1\r\n"), 400),
        (b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 20000\r\n\r\n" + bytes(20000), 405),
        (get("/" + "x" * (HEAD_LIMIT - len(get("/")) + 1)), 431),
        (get("/", f"Content-Length: {len(get('/smuggled'))}\r\n") + get("/smuggled"), 200),
        (get("/", "Transfer-Encoding: chunked\r\n") + b"junk\r\n" + get("/smuggled"), 200),
        (b"GET / HTTP/1.0\r\n\r\n", 200),
    ],
    ids=range(10),
)
def test_a_request_that_is_invalid_or_has_a_body_gets_one_answer_and_ends_its_connection(site, request_bytes, status):
    answer = site.read(site.connect(request_bytes))
    assert (answer[:12], answer.count(b"HTTP/1.1 ")) == (b"HTTP/1.1 %d" % status, 1)
    assert b"Connection: close" in answer


def test_a_request_of_the_maximum_size_is_served(site):
    assert site.read(site.get("/" + "x" * (HEAD_LIMIT - len(get("/")))), b"x>").startswith(b"HTTP/1.1 200")


def test_slow_silent_and_idle_clients_are_closed_each_after_its_time(site):
    slow, silent, deaf, idle = site.connect(b"GET /"), site.connect(), site.get("/shared"), site.get("/a")
    site.skipped += TIME_LIMIT
    assert site.read(slow).startswith(b"HTTP/1.1 408")
    assert len(site.read(deaf)) < len(LARGE)
    site.skipped += LIMITS.first_bytes
    assert site.read(silent) == b""
    idle.send(get("/b"))
    site.read(idle, b"</b>")
    site.skipped += LIMITS.idle
    assert site.read(idle) == b""


def test_a_request_waits_until_its_answer_changes_or_its_first_wait_is_over(site):
    early = site.get("/wait")
    site.skipped += 300
    late = site.get("/wait")
    site.server.wake("topic")
    site.until(lambda: len(site.handled) == 4)
    site.skipped += 200
    site.read(early, b"</wait>")
    assert site.counters["x.requests"] == 1
    site.is_changed = True
    site.server.wake("topic")
    site.read(late, b"</wait>")


def test_a_new_client_replaces_an_idle_one_and_is_refused_if_all_wait(site):
    idle = site.get("/a")
    waiting = [site.get("/wait") for _ in range(LIMITS.clients)]
    assert site.read(idle).endswith(b"</a>")
    assert site.read(site.connect(get("/b"))).startswith(b"HTTP/1.1 503")
    waiting.pop().close()
    site.until(lambda: len(site.server._clients) < LIMITS.clients)
    site.read(site.get("/c"), b"</c>")
    assert site.counters["x.refused"] == 2


def test_a_stream_is_closed_when_it_is_behind_by_more_than_its_first_body(site):
    reader, deaf = site.get("/stream"), site.get("/stream")
    site.server.publish(b"end".rjust(BEHIND_LIMIT, b"x"))
    site.read(reader, b"end")
    assert not site.counters["x.refused"]
    site.server.publish(b"y")
    assert site.read(reader, b"y") == b"y"
    assert b"x" not in site.read(deaf)[200:]


def test_unread_responses_are_limited_and_a_shared_body_counts_once(site):
    for _ in range(6):
        site.get("/shared")
    assert not site.counters["x.refused"]
    for _ in range(5):
        site.get("/own")
    assert site.counters["x.refused"]
    assert site.server._unsent <= UNSENT_LIMIT


def test_slow_requests_leave_the_loop_time_for_other_work(site):
    clients = [site.get("/wait") for _ in range(5)]

    class Slow(list):
        def append(self, path):
            site.skipped += http_server.WORK_TIME
            super().append(path)

    site.handled, site.is_changed = Slow(), True
    site.server.wake("topic")
    assert site.until(lambda: len(site.handled)) == 1
    for client in clients:
        site.read(client, b"</wait>")


@WITH_BODIES
def test_bodies_of_any_framing_reach_the_handler_and_leave_the_connection_open(site):
    full = b"x" * BODY_LIMIT
    requests = [
        put(f"Content-Length: {BODY_LIMIT}") + full,
        put(CHUNKED) + b"1\r\na\r\n2\r\nbc\r\n0\r\n\r\n",
        put("Accept: */*"),
        get("/end"),
    ]
    answers = site.read(site.connect(b"".join(requests)), b"</end>").split(b"HTTP/1.1 200 OK\r\n")[1:]
    assert [answer.partition(b"\r\n\r\n")[2] for answer in answers] == [b"<%s>" % full, b"<abc>", b"<>", b"</end>"]


@WITH_BODIES
def test_a_client_that_expects_100_continue_gets_it(site):
    client = site.connect(put("Content-Length: 2\r\nExpect: 100-continue"))
    assert site.read(client, b"\r\n\r\n").startswith(b"HTTP/1.1 100 ")
    client.send(b"ab")
    assert site.read(client, b"<ab>").startswith(b"HTTP/1.1 200 ")


@WITH_BODIES
@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (put(f"Content-Length: {BODY_LIMIT + 1}") + get("/smuggled"), 413),
        (put(CHUNKED) + b"%x\r\n" % (BODY_LIMIT + 1) + bytes(BODY_LIMIT + 1), 413),
        (put(CHUNKED) + b"junk\r\n" + get("/smuggled"), 400),
    ],
    ids=range(3),
)
def test_a_body_that_is_too_large_or_invalid_does_not_reach_the_handler(site, request_bytes, status):
    answer = site.read(site.connect(request_bytes))
    assert (answer[:12], answer.count(b"HTTP/1.1 "), site.handled) == (b"HTTP/1.1 %d" % status, 1, [])


@WITH_BODIES
def test_further_bytes_of_a_body_do_not_extend_its_time(site):
    client = site.connect(put("Content-Length: 3\r\nExpect: 100-continue"))
    site.read(client, b"\r\n\r\n")
    (connection,) = site.server._clients
    site.skipped += TIME_LIMIT / 2
    client.send(b"a")
    site.until(lambda: connection._upload.body == b"a")
    site.skipped += TIME_LIMIT / 2
    site.loop.skip_wait()
    site.loop.run_once()
    assert connection._upload is None
    assert site.read(client).startswith(b"HTTP/1.1 408 ")
