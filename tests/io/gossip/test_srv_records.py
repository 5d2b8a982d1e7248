"""Service records as addresses to join: order, several targets, errors, and an agent that finds its cluster by them."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from serfmp.errors import UserError
from serfmp.io.gossip.srv_records import parse_server, resolve_services
from tests.harness import Launcher

dns_message = pytest.importorskip("dns.message")
dns_rrset = pytest.importorskip("dns.rrset")

DEADLINE_S = 60.0
NAME = "_serf._tcp.example.test"


@contextmanager
def name_server(records: Sequence[str], attached: Sequence[str] = (), known: Sequence[str] = ()) -> Iterator[str]:
    """Run a name server with these service records of `NAME`. Yield its address and port.

    It attaches some records to their answer, and gives others on request. Both have the form `NAME TYPE DATA`.
    """

    def parse(texts):
        return [dns_rrset.from_text(name, 5, "IN", kind, data) for name, kind, data in map(str.split, texts)]

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))

        def serve() -> None:
            while True:
                data, client = sock.recvfrom(4096)
                if not data:
                    return
                query = dns_message.from_wire(data)
                answer = dns_message.make_response(query)
                if records and str(query.question[0].name) == f"{NAME}.":
                    answer.answer.append(dns_rrset.from_text(f"{NAME}.", 5, "IN", "SRV", *records))
                    answer.additional += parse(attached)
                asked = query.question[0]
                answer.answer += [own for own in parse(known) if (own.name, own.rdtype) == (asked.name, asked.rdtype)]
                sock.sendto(answer.to_wire(), client)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        host, port = sock.getsockname()
        yield f"{host}:{port}"
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
            last.sendto(b"", (host, port))
        thread.join(DEADLINE_S)


def test_targets_are_ordered_by_priority_and_weight() -> None:
    records = ["20 1 1 127.0.0.4.", "10 1 2 127.0.0.2.", "10 5 3 127.0.0.3.", "10 1 2 127.0.0.2."]
    with name_server(records) as server:
        assert resolve_services(f"srv:{NAME}@{server}") == ["127.0.0.3:3", "127.0.0.2:2", "127.0.0.4:1"]


def test_the_named_server_supplies_the_addresses_of_targets() -> None:
    records = ["1 1 1 attached.test.", "2 1 2 asked.test.", "3 1 3 localhost.", "4 1 4 ."]
    attached = ["attached.test. AAAA fd00::1", "Attached.test. A 127.0.0.2", "unrelated.test. A 127.0.0.9"]
    known = ["attached.test. A 127.0.0.8", "asked.test. A 127.0.0.3", "asked.test. AAAA fd00::3"]
    with name_server(records, attached, [*known, "localhost. A 127.0.0.4"]) as server:
        found = resolve_services(f"srv:{NAME}@{server}")
    assert found == ["127.0.0.2:1", "[fd00::1]:1", "127.0.0.3:2", "[fd00::3]:2", "127.0.0.4:3"]


def test_a_target_that_the_named_server_lacks_is_found_in_the_hosts_file() -> None:
    with name_server(["1 1 1 localhost."]) as server:
        assert "127.0.0.1:1" in resolve_services(f"srv:{NAME}@{server}")


def test_errors_name_the_records_and_the_reason() -> None:
    with name_server([]) as server:
        with pytest.raises(UserError, match=f"^lookup srv:{NAME}@{server}: The DNS response does not contain"):
            resolve_services(f"srv:{NAME}@{server}")
        with pytest.raises(UserError, match=r"lookup srv:a\.\.b@"):
            resolve_services(f"srv:a..b@{server}")
    with pytest.raises(UserError, match=r"lookup srv:x@127\.0\.0\.1:port: invalid literal"):
        resolve_services("srv:x@127.0.0.1:port")
    with pytest.raises(UserError, match=r"lookup srv:x@127\.0\.0\.1:86000: .* invalid port"):
        resolve_services("srv:x@127.0.0.1:86000")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1", ("127.0.0.1", 53)),
        ("127.0.0.1:5", ("127.0.0.1", 5)),
        ("::1", ("::1", 53)),
        ("[::1]", ("::1", 53)),
        ("[::1]:5", ("::1", 5)),
    ],
)
def test_the_port_of_a_name_server_is_optional(text: str, expected: tuple[str, int]) -> None:
    assert parse_server(text) == expected


@pytest.mark.integration
def test_an_agent_finds_its_cluster_by_service_records(launch: Launcher) -> None:
    first = launch.serfmp("first")
    with name_server([f"1 1 {first.bind.port} {first.bind.host}."]) as server:
        words = [f"-retry-join=srv:{NAME}@{server}", "-retry-interval=1s"]
        second = launch.serfmp("second", extra=words)
        for agent in (first, second):
            agent.wait_statuses({"first": "alive", "second": "alive"}, DEADLINE_S)
        second.wait_log("[INFO] agent: Join completed. Synced with 1 initial agents", DEADLINE_S)
