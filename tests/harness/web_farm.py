"""Many web servers on invented members that stay alive, for tests of balancers. It needs `own_network`.

One thread answers the pings for all members, and one nginx serves all addresses: a page is its server's address.
"""

from __future__ import annotations

import contextlib
import csv
import itertools
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from serfmp.system import reply_source
from serfmp.wire.messages import Ack, Alive, MessageType, Ping, PushPullNode, decode_packet_message, encode
from serfmp.wire.packet import Opened, open_packet
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.stream import seal_stream
from serfmp.wire.tags import encode_tags
from tests.harness.addresses import Endpoint
from tests.harness.discovery import DEADLINE_S, http_get, running
from tests.harness.gossip_capture import WHOLE
from tests.harness.invented_members import PLAIN, PORT, VERSIONS

GOSSIP_PORT: Final = 7900
"""Port of the members that `announce` sends. It leaves the default port to the agent."""
WEB_PORT: Final = 8000
STATS: Final = Endpoint("127.0.0.1", 9001)
STATS_SECTION: Final = f"frontend stats\n mode http\n bind {STATS}\n stats uri /\n stats show-legends\n"
"""Lines for haproxy's configuration, with which `servers_up` works."""

_incarnations = itertools.count(1)


def host(number: int) -> str:
    """Return the address of a server; numbers go from 0 to 249."""
    return f"127.200.0.{number + 1}"


def hosts(numbers: Iterable[int]) -> set[str]:
    """Return the addresses of these servers."""
    return set(map(host, numbers))


def announce(agent: Endpoint, numbers: Iterable[int], state: str = "", services: Iterable[str] = ("web",)) -> None:
    """Send members to an agent's gossip port. `state` ends their tags, such as `:drain`. Labels get 63 bytes."""
    meta = encode_tags({f"svc.{service}": f"{WEB_PORT}{state}" for service in services})
    rows = []
    for number in numbers:
        name = f"ip-10-100-100-{number}.ap-southeast-2.compute.internal.example"
        alive = Alive(next(_incarnations), name, socket.inet_aton(host(number)), GOSSIP_PORT, meta, VERSIONS)
        rows.append(PushPullNode(alive, 0))
    with socket.create_connection((agent.host, agent.port), DEADLINE_S) as connection:
        connection.sendall(seal_stream(encode_push_pull(False, rows, b""), PLAIN, outbound=True))
        while connection.recv(65536):
            pass


def servers_up(backend: str) -> set[str]:
    """Return the addresses of the servers to which haproxy sends requests."""
    rows = csv.DictReader(http_get(STATS, "/;csv").body.decode().removeprefix("# ").splitlines())
    used = [row for row in rows if row["pxname"] == backend and row["status"].startswith(("UP", "no check"))]
    return {row["addr"].rpartition(":")[0] for row in used if row["addr"]}


@contextlib.contextmanager
def web_servers(directory: Path, numbers: Iterable[int]) -> Iterator[None]:
    """Run these web servers inside the block."""
    directory.mkdir()
    listen = "".join(f"listen {address}:{WEB_PORT};" for address in hosts(numbers))
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; error_log stderr; pid nginx.pid; events { worker_connections 1000; }"
        f"http {{ access_log off; server {{ {listen} return 200 $server_addr; }} }}"
    )
    with running(["nginx", "-p", str(directory), "-c", "nginx.conf"], directory):
        yield


@contextlib.contextmanager
def answer_pings(port: int = PORT, on_user_message: Callable[[bytes], None] = lambda _payload: None) -> Iterator[None]:
    """Answer pings for all invented members, so that they stay alive."""

    def serve() -> None:
        while not stop.is_set():
            with contextlib.suppress(TimeoutError):
                packet, sender, asked = reply_source.receive(udp, 65536)
                opened = open_packet(packet, PLAIN, WHOLE)
                for part in opened.parts if isinstance(opened, Opened) else ():
                    if part[0] == MessageType.PING and isinstance(ping := decode_packet_message(part), Ping):
                        reply_source.reply(udp, encode(Ack(ping.sequence)), sender, asked)
                    elif part[0] == MessageType.USER:
                        on_user_message(bytes(part[1:]))

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(("0.0.0.0", port))
        udp.settimeout(0.1)
        reply_source.enable(udp)
        stop, thread = threading.Event(), threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
