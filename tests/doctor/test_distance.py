"""`doctor` tells a long round trip from a firewall, and suggests settings that fit."""

import json
import socket
import threading
from contextlib import contextmanager, suppress

import pytest

from serfmp.doctor import gossip
from serfmp.doctor.distance import Distant, diagnose_round_trips, find_distant
from serfmp.doctor.finding import Status
from serfmp.doctor.gossip import NodeEndpoint, Reply
from serfmp.wire.messages import Ack, decode_packet_message, encode
from serfmp.wire.packet import PacketFormat
from tests.harness import eventually
from tests.harness.cluster import wait_alive
from tests.harness.commands import SERFMP, run_command
from tests.harness.links import Link, linked_sites
from tests.harness.programs import require
from tests.harness.tiers import release

PLAIN = PacketFormat(compress=False)
GOSSIP_CHECKS = {"failed members", "udp", "tcp", "udp back", "round trip", "mtu"}
TOO_FAR = {"udp back": "skipped", "round trip": "error"}


@pytest.mark.parametrize(
    ("settings", "seconds", "limit", "advice"),
    [
        ({"profile": "lan"}, 0.6, "the lan profile", "set profile to wan on all agents"),
        (None, 0.6, "that member's profile", "set profile to wan on all agents"),
        ({"profile": "wan"}, 0.6, "that member's profile", "give these members the wan profile too"),
        (
            {"profile": "lan", "probe_timeout": 0.3},
            0.6,
            "the lan profile with this agent's probe_timeout",
            "set profile to wan on all agents, and remove probe_timeout",
        ),
        (
            {"profile": "wan", "probe_interval": 3.2},
            0.6,
            "the wan profile with this agent's probe_interval",
            "remove probe_interval on all agents, so that the wan profile applies",
        ),
        (
            {"profile": "lan", "probe_interval": 4.0, "probe_timeout": 2.0},
            0.6,
            "that member's profile",
            "give these members the same profile and probe_interval and probe_timeout as this agent",
        ),
        ({"profile": "wan"}, 2.2, "the wan profile", "set probe_timeout to 5s and probe_interval to 10s on all agents"),
        (
            {"profile": "lan"},
            2.2,
            "the lan profile",
            "set profile to wan, probe_timeout to 5s and probe_interval to 10s on all agents",
        ),
    ],
)
def test_the_advice_depends_on_the_settings_that_the_agent_has(settings, seconds, limit, advice):
    finding = diagnose_round_trips({"far": Distant(seconds, gives_up=True)}, settings)
    assert (finding.status, finding.seen) == (Status.ERROR, f"far: {seconds * 1000:.0f} ms is too long for {limit}")
    assert finding.advice.partition(";")[0] == advice


@contextmanager
def answering_peer(ignored=0):
    """Provide a peer on loopback that acks all pings but the first `ignored` ones."""

    def answer():
        with suppress(OSError):
            for number in range(100):
                packet, sender = sock.recvfrom(2000)
                if not packet:
                    return
                if number >= ignored:
                    sock.sendto(encode(Ack(decode_packet_message(packet).sequence)), sender)

    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        thread = threading.Thread(target=answer)
        thread.start()
        try:
            yield NodeEndpoint("peer", *sock.getsockname())
        finally:
            sock.sendto(b"", sock.getsockname())
            thread.join()


@pytest.mark.integration
def test_one_slow_ack_does_not_make_a_neighbor_distant():
    slow, nack = {"peer": Reply("", 60)}, {"peer": Reply("it got no response", 60)}
    with answering_peer() as peer:
        assert find_distant([peer], slow, nack, {"probe_interval": 60, "probe_timeout": 30}, PLAIN) == {}


@pytest.mark.integration
def test_lost_pings_do_not_lengthen_the_round_trip():
    def is_timed_from_the_last_attempt():
        with answering_peer(ignored=3) as peer:
            return gossip.ping([peer], PLAIN)["peer"].seconds < 3 * gossip.PING_S / gossip.PING_ATTEMPTS

    eventually(is_timed_from_the_last_attempt, 60, "the round trip is shorter than the lost attempts")


class Sites:
    """The agent `home`, and members in other sites."""

    def __init__(self, network, launch):
        self._network, self._launch = network, launch
        self.hosts, self.agents = {}, {}

    def start(self, name, profile, kind="serfmp", **options):
        host = self.hosts[name] = self._network.add_host(name)
        join = list(self.agents.values())[:1]
        self.agents[name] = getattr(self._launch, kind)(name, profile=profile, join=join, **host.options(), **options)
        wait_alive(self.agents.values())

    def move(self, name, round_trip_ms):
        self._network.set_link("home", name, Link(round_trip_ms))
        self._network.check_round_trip(self.hosts["home"], self.hosts[name])

    def block_udp_from(self, name):
        require("iptables")
        self.hosts["home"].filter(f"-s {self.hosts[name].address} -p udp --dport 7946 -j DROP")

    def wait_for_findings(self, expected):
        """Run doctor until exactly these gossip checks are not ok, because a busy machine can delay any answer."""
        findings = {}

        def is_expected():
            with self.hosts["home"].entered():
                done = run_command(self.agents["home"], "doctor", "-format=json", program=SERFMP)
            findings.clear()
            findings.update({one["check"]: one for one in json.loads(done.stdout)["findings"]})
            problems = {check: one["status"] for check, one in findings.items() if one["status"] != "ok"}
            assert {check: status for check, status in problems.items() if check in GOSSIP_CHECKS} == expected
            return True

        eventually(is_expected, 60, f"doctor finds {expected}", ignoring=(AssertionError,))
        return findings


@pytest.fixture
def sites(launch):
    with linked_sites() as network:
        yield Sites(network, launch)


def on_links(test):
    return pytest.mark.integration(pytest.mark.root(pytest.mark.linux(test)))


@on_links
def test_a_distant_member_is_reported_with_its_round_trip_and_a_firewall_with_its_host(sites):
    for name in ("home", "far", "blocked"):
        sites.start(name, "lan")
    sites.move("far", 600)
    sites.block_udp_from("blocked")
    findings = sites.wait_for_findings({"udp back": "error", "round trip": "error"})
    assert findings["udp back"]["seen"] == "blocked: it got no response"
    name, milliseconds, limit = findings["round trip"]["seen"].split(" ", 2)
    assert (name, int(milliseconds) >= 600, limit) == ("far:", True, "ms is too long for the lan profile")
    assert findings["round trip"]["advice"].startswith("set profile to wan on all agents")


@on_links
@pytest.mark.parametrize(("profile", "round_trip_ms"), [release("lan", 250), release("wan", 600), ("wan", 800)])
def test_a_profile_that_fits_raises_no_alarm_and_hides_no_firewall(sites, profile, round_trip_ms):
    for name in ("home", "far"):
        sites.start(name, profile)
    sites.move("far", round_trip_ms)
    sites.wait_for_findings({})
    sites.block_udp_from("far")
    assert sites.wait_for_findings({"udp back": "error"})["udp back"]["advice"].startswith("allow UDP from")


@on_links
@pytest.mark.release
@pytest.mark.interop
@pytest.mark.parametrize(
    ("home", "far", "round_trip_ms", "expected", "advice"),
    [
        (["wan"], ["lan"], 600, TOO_FAR, "give these members the wan profile too"),
        (["lan"], ["wan"], 600, {"round trip": "warning"}, "set profile to wan"),
        (["lan", "serf"], ["lan", "serf"], 600, TOO_FAR, "set profile to wan"),
        (["wan"], ["wan"], 2200, TOO_FAR, "set probe_timeout to 5s and probe_interval to 10s"),
    ],
)
def test_the_advice_is_for_the_end_that_waits_too_briefly(sites, home, far, round_trip_ms, expected, advice):
    sites.start("home", *home)
    sites.start("far", *far)
    sites.move("far", round_trip_ms)
    assert sites.wait_for_findings(expected)["round trip"]["advice"].startswith(advice)


@on_links
def test_the_agents_own_probe_timeout_counts(sites, tmp_path):
    (tmp_path / "agent.json").write_text('{"probe_timeout": "100ms"}')
    sites.start("home", "wan", extra=[f"-config-file={tmp_path}/agent.json"])
    sites.start("far", "wan")
    sites.move("far", 150)
    findings = sites.wait_for_findings({"round trip": "warning"})
    assert findings["round trip"]["advice"].startswith("remove probe_timeout")
