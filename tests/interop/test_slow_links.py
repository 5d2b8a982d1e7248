"""Joins, the key-value store and old events over links with a delay and little bandwidth."""

import base64
import json
import os

import pytest

from serfmp.client import Client, UnsureError
from serfmp.config.settings import AgentConfig
from serfmp.config.timing import timing_profile
from serfmp.doctor.start import EVENT_HASHES_SIZE, idle_traffic
from tests.harness import eventually
from tests.harness.cluster import DEADLINE_S, wait_alive
from tests.harness.links import Link, linked_sites
from tests.harness.tiers import release

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux]

KEY = base64.b64encode(bytes(range(32))).decode()


class Sites:
    """Starts encrypted agents in the sites `near` and `far`. Each joins the first one, unless `joins` is false."""

    def __init__(self, network, launch, directory):
        self._network, self._launch, self._directory = network, launch, directory
        self.agents, self.hosts = [], []

    def start(self, site, *, kind="serfmp", profile="lan", joins=True, **settings):
        name = f"n{len(self.agents)}"
        path = self._directory / f"{name}.json"
        path.write_text(json.dumps({"encrypt_key": KEY, **settings}))
        self.hosts.append(host := self._network.add_host(site))
        options = {"join": self.agents[:1] if joins else [], "extra": [f"-config-file={path}"], **host.options()}
        self.agents.append(getattr(self._launch, kind)(name, profile=profile, on_host=host.entered, **options))
        return self.agents[-1]

    def set_link(self, link):
        self._network.set_link("near", "far", link)
        self._network.check_round_trip(self.hosts[0], self.hosts[-1])


@pytest.fixture
def sites(launch, tmp_path):
    with linked_sites() as network:
        yield Sites(network, launch, tmp_path)


def send_events(agent, count, size):
    payloads = [os.urandom(size) for _ in range(count)]
    for payload in payloads:
        agent.event("deploy", payload)
    return payloads


def wait_for_events(stream, payloads):
    eventually(lambda: len(stream.user_events) >= len(payloads), DEADLINE_S, "the events arrive")
    assert sorted(payload for payload, _ in stream.user_events) == sorted(payloads)


@pytest.mark.parametrize("replay", [True, False])
def test_a_join_succeeds_although_the_events_need_more_than_the_stream_timeout(sites, replay):
    settings = {"user_event_size_limit": 9216, "stream_timeout": "5s"}
    seed, new = sites.start("near", **settings), sites.start("far", joins=False, **settings)
    payloads = send_events(seed, 128, 8000)
    sites.set_link(Link(round_trip_ms=100, kbit_per_s=1200))  # 7 s
    stream = new.stream("user")
    assert new.join(seed, replay=replay) == 1
    if replay:
        wait_for_events(stream, payloads)
    else:
        assert sites.hosts[1].traffic().total < 50_000


@pytest.mark.parametrize(
    ("count", "link", "settings"),
    [
        (4, Link(round_trip_ms=300, kbit_per_s=320), {"stream_timeout": "5s"}),
        release(16, Link(round_trip_ms=600, kbit_per_s=256), {"stream_timeout": "10s"}),
        release(6, Link(round_trip_ms=600, kbit_per_s=64), {"stream_timeout": "60s", "profile": "wan"}),
    ],
)
def test_a_new_host_downloads_the_store_about_once(sites, tmp_path, count, link, settings):
    def start(site, **options):
        state_dir = str(tmp_path / f"state{len(sites.agents)}")
        return sites.start(site, orchestration=True, state_dir=state_dir, **settings, **options)

    near = [start("near") for _ in range(3)]
    wait_alive(near)
    values = {f"k{number}": os.urandom(62_500) for number in range(count)}
    with near[0].options.on_host(), Client(str(near[0].options.rpc)) as client:
        for key, value in values.items():
            client.set_value(key, value, wait_s=DEADLINE_S)
    new = start("far", joins=False)
    sites.set_link(link)
    new.join(near[0])
    with Client(str(new.options.rpc)) as client:

        def has_all():
            return {entry.key: entry.value for entry in client.list_values()} == values

        eventually(has_all, 150, "the new host has the store", ignoring=(UnsureError,), interval_s=0.2)
    assert sites.hosts[-1].traffic().received < 2 * 62_500 * count


def test_a_new_host_does_not_wait_for_a_distant_source_if_a_neighbor_has_the_store(sites, tmp_path):
    def start(site, **options):
        return sites.start(site, orchestration=True, state_dir=str(tmp_path / f"state{len(sites.agents)}"), **options)

    seed, neighbor, new = start("near"), start("far"), start("far", joins=False)
    wait_alive([seed, neighbor])
    with seed.options.on_host(), Client(str(seed.options.rpc)) as client:
        for number in range(8):
            client.set_value(f"k{number}", os.urandom(62_500), wait_s=DEADLINE_S)
    sites.set_link(Link(round_trip_ms=600, kbit_per_s=64))  # the store needs a minute
    sites.hosts[2].filter(f"-s {sites.hosts[1].address} -p udp -j DROP")  # so that the seed becomes the source
    new.join(seed)
    eventually(lambda: sites.hosts[2].traffic().received > 30_000, DEADLINE_S, "the download has begun")
    sites.hosts[2].filter()
    with Client(str(new.options.rpc)) as client:
        eventually(lambda: len(client.list_values()) == 8, 150, "the new host has the store", ignoring=(UnsureError,))
    assert sites.hosts[0].traffic().sent < 1.8 * 8 * 62_500, "it has sent the store once, to the neighbor"


def test_the_idle_traffic_after_events_is_what_doctor_estimates(sites):
    near, far = (sites.start(site, push_pull_interval="1s") for site in ("near", "far"))
    stream = far.stream("user")
    wait_for_events(stream, send_events(near, 512, 200))
    sites.set_link(Link(round_trip_ms=20))
    estimate = idle_traffic(2, timing_profile(AgentConfig("n", push_pull_interval=1.0))) + EVENT_HASHES_SIZE

    def count_exchanges():
        return sum(agent.log_after(0).count(b"Initiating push/pull") for agent in (near, far))

    def is_as_estimated():
        first, before = count_exchanges(), sum(host.traffic().sent for host in sites.hosts)
        eventually(lambda: count_exchanges() >= first + 8, DEADLINE_S, "eight push/pulls")
        sent = sum(host.traffic().sent for host in sites.hosts) - before
        assert 0.7 * estimate < sent / (count_exchanges() - first) < 1.3 * estimate
        return True

    eventually(is_as_estimated, DEADLINE_S, "the gossip has ended", ignoring=(AssertionError,))


@pytest.mark.parametrize("kind", ["serfmp", pytest.param("serf", marks=pytest.mark.interop)])
def test_a_member_that_gets_no_gossip_and_cannot_connect_is_brought_its_events(sites, kind):
    near, far = sites.start("near", push_pull_interval="1s"), sites.start("far", kind=kind)
    wait_alive([near, far])
    sites.set_link(Link(round_trip_ms=100))
    sites.hosts[1].filter("-p udp --dport 7946 -j DROP")
    sites.hosts[0].filter("-p tcp --dport 7946 -j DROP")
    stream, payloads = far.stream("user"), []
    for _ in range(2):
        payloads += send_events(near, 3, 200)
        wait_for_events(stream, payloads)
