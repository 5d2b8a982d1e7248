"""The longest pause of each process while a third of the hosts fall silent in a large cluster.

The hosts are invented. Three members accuse them together, and a firewall drops the packets to them. The measurement
lasts until the agent has declared them failed. Meanwhile each process gets small requests continuously,
and its slowest answer is an upper bound for its pause.
"""

from __future__ import annotations

import itertools
import socket
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

import dns.message

from scripts.bench.bench import OURS, Bench
from scripts.bench.registrations import INSTANCES, invent_fleet
from serfmp.client import Client
from serfmp.wire.messages import Suspect
from tests.harness import Agent, Endpoint, eventually
from tests.harness.discovery import DEADLINE_S, own_network
from tests.harness.gossip_capture import time_ping
from tests.harness.invented_members import address, name, send_gossip
from tests.harness.load import Repeater

DNS: Final = Endpoint("127.0.0.1", 8600)
RATE: Final = 50
"""Requests per second to each process."""
ACCUSERS: Final = 3
"""Enough to shorten each suspicion to its minimum."""
SERVICES: Final = 200
"""Number of service names in the invented fleet."""

_QUERIES: Final = [
    dns.message.make_query(f"service-{number}.service.serf", "A", payload=8192).to_wire() for number in range(SERVICES)
]


def measure(bench: Bench) -> None:
    """Silence a third of an invented fleet."""
    bench.require("ip", "iptables")
    bench.require_root()
    table, members = bench.table(OURS), bench.choose(1000, short=21)
    with (
        own_network(),
        bench.start(OURS, "agent", extra=[f"-dns-addr={DNS}", "-http-addr=127.0.0.1:8500"]) as agent,
        invent_fleet(agent, members) as join,
    ):
        join()
        eventually(lambda: len(set(_list_addresses())) == members, 120, "DNS lists all hosts", interval_s=1.0)
        pauses = _find_longest_pauses(agent, partial(_silence, agent, members))
    for process, seconds in pauses.items():
        label = f"longest pause while a third of {members * INSTANCES:,} instances fall silent: {process}, ms"
        table.add(label, OURS, 1000 * seconds, at_most=250)


def _ask(query: bytes) -> list[bytes]:
    """Return the addresses in an answer. dnspython would keep the other threads waiting while it parses one."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(DEADLINE_S)
        udp.sendto(query, (DNS.host, DNS.port))
        answer = udp.recv(65536)
    start = answer.index(0, 12) + 5  # after the header and the question. An A record has 16 bytes
    return [answer[start + 16 * number + 12 :][:4] for number in range(int.from_bytes(answer[6:8]))]


def _list_addresses() -> list[bytes]:
    return [found for query in _QUERIES for found in _ask(query)]


def _silence(agent: Agent, members: int) -> None:
    silent, listed = range(members // 3), len(_list_addresses())
    addresses = "-".join(socket.inet_ntoa(address(number)) for number in (silent[0], silent[-1]))
    subprocess.run(["iptables", "-A", "INPUT", "-m", "iprange", "--dst-range", addresses, "-j", "DROP"], check=True)
    for accuser in range(members - ACCUSERS, members):
        send_gossip(agent, [Suspect(1, name(number), name(accuser)) for number in silent])
    with Client(str(agent.options.rpc)) as client:

        def have_failed() -> bool:
            return int(client.stats()["serf"]["failed"]) >= len(silent)

        def is_avoided() -> bool:
            return len(_list_addresses()) < listed

        eventually(is_avoided, DEADLINE_S, "DNS avoids a silent host", interval_s=0.1)
        if have_failed():
            raise RuntimeError("DNS has listed the silent hosts until they failed")
        eventually(have_failed, 120, "the silent hosts have failed", interval_s=0.5)


def _find_longest_pauses(agent: Agent, action: Callable[[], None]) -> dict[str, float]:
    """Run `action`, and return the slowest answer of each process in seconds."""
    longest: dict[str, float] = defaultdict(float)
    queries = itertools.cycle(_QUERIES)

    def time_request(process: str, request: Callable[[], object]) -> None:
        began = time.monotonic()
        request()
        longest[process] = max(longest[process], time.monotonic() - began)

    with ExitStack() as stack:
        one, other = (stack.enter_context(Client(str(agent.options.rpc))) for _ in range(2))
        requests: dict[str, Callable[[], object]] = {
            "detector": partial(one.coordinate, agent.node),
            "discovery": lambda: _ask(next(queries)),
            "gossip": partial(time_ping, agent, DEADLINE_S),
            "rpc": other.uptime,
        }
        for process, request in requests.items():
            stack.enter_context(Repeater(RATE, partial(time_request, process, request)))
        action()
    return dict(sorted(longest.items()))
