"""Questions and answers of multicast discovery, beside packets that other agents have sent."""

from __future__ import annotations

import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.io.mdns_messages import Service

SERF_ANSWER = bytes.fromhex(
    "000084000000000400000000075f736572665f63045f746370056c6f63616c00000c0001000000780005026e31c00cc02a00210001000000"
    "78000a000a00011f0a02766d00c04100010001000000780004c0a82a01c02a0010000100000078001110536572662027632720636c757374"
    "6572"
)
ZEROCONF_ANSWER = bytes.fromhex(
    "3ace84000001000100000004075f736572665f63045f746370056c6f63616c00000c0001c00c000c000100000078000a036f6c6403782079"
    "c00c076f6c642d782d79c01900010001000000780004c0a82a03c0300010000100000078001110536572662027632720636c7573746572c0"
    "3000210001000000780008000000001f0ac03ac03a002f0001000000780005c03a000140"
)
"""From a release of serfmp that used zeroconf. It ends with an NSEC record that has a compressed name."""

SERVICE = Service("c", "web1", "10.0.0.1", 7946)
QUESTION = bytes.fromhex("091400000001000000000000075f736572665f63045f746370056c6f63616c00000c0001")


@pytest.mark.parametrize(("packet", "address"), [(SERF_ANSWER, "192.168.42.1"), (ZEROCONF_ANSWER, "192.168.42.3")])
def test_recorded_answers_are_read_only_by_their_cluster(packet: bytes, address: str) -> None:
    assert SERVICE.read_addresses(packet) == [f"{address}:7946"]
    assert SERVICE.answer(packet, repeat_question=True) == b""
    for cluster in ("C", "cc", "a._serf_c"):
        assert Service(cluster, "web1", "10.0.0.1", 7946).read_addresses(packet) == []


def test_an_answer_has_the_records_of_serf_and_claims_no_host_name() -> None:
    question = SERVICE.question()
    answer = dns.message.from_wire(SERVICE.answer(question, repeat_question=True))
    assert dns.message.from_wire(question).is_response(answer)
    assert [str(record) for record in answer.answer] == [
        "_serf_c._tcp.local. 120 IN PTR web1._serf_c._tcp.local.",
        "web1._serf_c._tcp.local. 120 IN SRV 10 1 7946 web1._serf_c._tcp.local.",
        "web1._serf_c._tcp.local. 120 IN A 10.0.0.1",
        "web1._serf_c._tcp.local. 120 IN TXT \"Serf 'c' cluster\"",
    ]


@pytest.mark.parametrize(
    ("name", "kind", "is_answered"),
    [
        ("_serf_c._tcp.local.", "ANY", True),
        ("web1._serf_c._tcp.local.", "SRV", True),
        ("_services._dns-sd._udp.local.", "PTR", True),
        ("_serf_d._tcp.local.", "PTR", False),
        ("_serf_c._tcp.local.", "MX", False),
        ("web1.local.", "A", False),
    ],
)
def test_only_questions_about_this_agent_are_answered(name: str, kind: str, is_answered: bool) -> None:
    question = dns.message.make_query(name, kind, "CLASS32769").to_wire()  # IN, with the bit for unicast
    assert bool(SERVICE.answer(question, repeat_question=False)) == is_answered


NAMES = st.text(min_size=1) | st.text('a.-\\ ü"@;\udcff', min_size=1) | st.text("a.", min_size=50, max_size=300)


@given(NAMES | st.integers(1, 30).map(lambda count: ".".join(["eightchr"] * count)), NAMES)
def test_agents_find_each_other_with_any_names(cluster: str, node: str) -> None:
    asker, other = Service(cluster, "asker", "10.0.0.1", 1), Service(cluster, node, "fd00::2", 2)
    assert asker.read_addresses(other.answer(asker.question(), repeat_question=True)) == ["[fd00::2]:2"]
    assert Service(f"{cluster}x", node, "10.0.0.3", 3).answer(asker.question(), repeat_question=True) == b""


@pytest.mark.parametrize(("host", "port"), [("0.0.0.0", 1), ("224.0.0.1", 1), ("::", 1), ("10.0.0.2", 0)])
def test_addresses_that_no_agent_can_have_are_ignored(host: str, port: int) -> None:
    assert SERVICE.read_addresses(Service("c", "n", host, port).answer(SERVICE.question(), repeat_question=False)) == []


@given(st.sampled_from([SERF_ANSWER, ZEROCONF_ANSWER, QUESTION]), st.data())
def test_damaged_packets_raise_nothing(packet: bytes, data: st.DataObject) -> None:
    start = data.draw(st.integers(0, len(packet)))
    end = data.draw(st.integers(start, len(packet)))
    damaged = packet[:start] + data.draw(st.binary(max_size=8)) + packet[end:]
    assert len(SERVICE.read_addresses(damaged)) <= 1
    assert len(SERVICE.answer(damaged, repeat_question=True)) < 200
