"""The recipes of the manual, as they are written, work with 100 instances whose labels have the greatest length.

Each test has a network namespace of its own, so that the ports of the recipes are free.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from tests.harness import Endpoint, eventually
from tests.harness.agents import ROOT
from tests.harness.discovery import DEADLINE_S, conda_program, http_get, own_network, running
from tests.harness.waiting import holds_throughout
from tests.harness.web_farm import (
    GOSSIP_PORT,
    STATS_SECTION,
    announce,
    answer_pings,
    host,
    hosts,
    servers_up,
    web_servers,
)

pytestmark = [pytest.mark.integration, pytest.mark.root]

PAGE = dict(
    re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs/reference/discovery.md").read_text(), re.MULTILINE | re.DOTALL)
)
GOSSIP, DNS, FRONT = (Endpoint("127.0.0.1", port) for port in (7946, 8600, 8080))
ALL = range(100)
MANUAL = f"frontend all\n mode http\n bind {FRONT}\n default_backend web\n{PAGE['haproxy']}"
RECIPES = {"manual": MANUAL, "deploy": (ROOT / "examples/deploy/haproxy.cfg").read_text()}


def installed(name):
    return shutil.which(name) or pytest.skip(f"{name} IS NOT INSTALLED")


class Site:
    """An agent that serves DNS, and web servers. The first server has a process of its own, which can be killed."""

    def __init__(self, launch, directory, stack):
        self.launch, self.directory, self.stack = launch, directory, stack
        installed("nginx")
        self.first_server = stack.enter_context(contextlib.ExitStack())
        self.first_server.enter_context(web_servers(directory / "first", [0]))
        stack.enter_context(web_servers(directory / "others", range(1, 101)))

    def start_agent(self, numbers, *flags):
        self.agent = self.launch.serfmp("balancer", bind=GOSSIP, extra=[f"-dns-addr={DNS}", *flags])
        if numbers:
            announce(GOSSIP, numbers, services=("web", "redis", "memcached"))
            until(lambda: count_records(DNS.port, "+tcp") == len(numbers), "the agent lists all instances")

    def run(self, program, *words, **files):
        for name, text in files.items():
            (self.directory / name.replace("_", ".")).write_text(text)
        self.stack.enter_context(running([installed(program), *words], self.directory))

    def start_haproxy(self, recipe):
        self.run("haproxy", "-db", "-f", "haproxy.cfg", haproxy_cfg=recipe + STATS_SECTION)

    def start_dnsmasq(self, recipe):
        self.run("dnsmasq", "--no-daemon", "--no-resolv", "--no-hosts", "--conf-file=dnsmasq.conf", dnsmasq_conf=recipe)

    def render(self, template):
        """Return the text that a template of the examples gives."""
        result = self.directory / "rendered"
        command = [sys.executable, "-m", "serfmp", "render", "-once", f"-rpc-addr={self.agent.options.rpc}"]
        command.append(f"-template={ROOT}/examples/{template}:{result}")
        subprocess.run(command, env={**os.environ, "DIR": str(self.directory)}, check=True, timeout=DEADLINE_S)
        return result.read_text()


@pytest.fixture
def site(launch, tmp_path_factory):
    with own_network(), answer_pings(GOSSIP_PORT), contextlib.ExitStack() as stack:
        yield Site(launch, tmp_path_factory.mktemp("s"), stack)  # a short path, for haproxy's unix socket


def until(condition, what):
    eventually(condition, DEADLINE_S, what, ignoring=(OSError,), interval_s=0.1)


def until_used(numbers, backend="web"):
    until(lambda: servers_up(backend) == hosts(numbers), f"haproxy has the servers {numbers}")


def ask():
    reply = http_get(FRONT, "/")
    assert reply.status == 200
    return reply.body.decode()


@contextlib.contextmanager
def no_request_fails():
    def keep_asking():
        while not done.wait(0.002):
            ask()

    done = Event()
    with ThreadPoolExecutor() as pool:
        asking = pool.submit(keep_asking)
        try:
            yield
        finally:
            done.set()
        asking.result()


def count_records(port, *words):
    command = [installed("dig"), "@127.0.0.1", "-p", str(port), "+short", "+tries=1", "web.service.serf", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return 0 if done.returncode else len(done.stdout.splitlines())


@pytest.mark.parametrize("name", RECIPES)
def test_haproxy_follows_all_instances_and_no_request_fails_when_one_dies(site, name):
    site.start_agent(ALL)
    site.start_haproxy(RECIPES[name])
    until_used(ALL)
    assert {ask() for _ in range(200)} == hosts(ALL)
    with no_request_fails():
        announce(GOSSIP, [100])
        until_used(range(101))
        announce(GOSSIP, [100], ":down")
        until_used(ALL)
        site.first_server.close()  # DNS still lists it
        assert host(0) not in {ask() for _ in range(200)}
        until_used(ALL[1:])


@pytest.mark.release
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", RECIPES)
def test_haproxy_keeps_its_servers_while_the_agent_is_down_or_knows_no_instance(site, name):
    def keeps_servers():
        holds_throughout(lambda: servers_up("web") == hosts(ALL), 40, "haproxy keeps its servers beyond its default")

    site.start_agent(ALL)
    site.start_haproxy(RECIPES[name])
    until_used(ALL)
    with no_request_fails():
        site.agent.kill()
        keeps_servers()
        site.start_agent([], "-retry-join=127.0.0.1:1")
        keeps_servers()
        announce(GOSSIP, ALL[1:])
        until_used(ALL[1:])


@pytest.mark.parametrize("forwarder", ["dnsmasq", "coredns"])
def test_dig_and_haproxy_get_all_instances_through_a_forwarder(site, forwarder):
    site.start_agent(ALL)
    if forwarder == "dnsmasq":
        site.start_dnsmasq(PAGE["dnsmasq"])
    else:
        site.run(conda_program("coredns") or "coredns", Corefile=PAGE["coredns"])
    until(lambda: count_records(53, "SRV") == len(ALL), "dig gets all SRV records")
    assert count_records(DNS.port, "SRV") == count_records(53, "+tcp") == len(ALL)
    assert count_records(53, "+noedns", "+ignore") == 29  # as musl 1.2.3 asks, without EDNS and TCP
    site.start_haproxy(MANUAL.replace(str(DNS), "127.0.0.1:53"))
    until_used(ALL)


@pytest.mark.parametrize(
    ("target", "flags", "fitting"),
    [("web.service.serf:8000", [], 29), ("_web._tcp.service.serf", ["-disable-dns-truncate"], 4)],
)
def test_haproxy_and_dnsmasq_with_their_default_sizes_get_the_instances_that_fit(site, target, flags, fitting):
    site.start_agent(ALL, *flags)
    site.start_dnsmasq(re.sub("edns-packet-max.*", "", PAGE["dnsmasq"]))
    recipe = re.sub("accepted_payload_size.*", "", MANUAL).replace("_web._tcp.service.serf", target)
    site.start_haproxy(recipe.replace(str(DNS), "127.0.0.1:53"))
    until(lambda: len(servers_up("web")) == fitting, "haproxy has some servers")
    site.agent.wait_log(f"service web was truncated to {fitting} of 100", DEADLINE_S)


def test_no_request_fails_while_answers_lose_and_regain_their_additional_records(site):
    site.start_agent(range(3))
    site.start_haproxy(MANUAL.replace("accepted_payload_size 32768", "accepted_payload_size 525"))
    until_used(range(3))
    with no_request_fails():
        for _ in range(2):
            announce(GOSSIP, [3, 4])
            until_used(range(5))
            announce(GOSSIP, [3, 4], ":down")
            until_used(range(3))


def test_the_templates_of_the_examples_have_all_instances(site):
    site.start_agent(ALL)
    site.start_haproxy(site.render("load-balancer/haproxy.cfg.j2"))
    until_used(ALL, "servers")
    assert {ask() for _ in range(200)} == hosts(ALL)
    site.first_server.close()
    assert {ask() for _ in range(200)} == hosts(ALL[1:])

    pools = json.loads(site.render("redis-memcached/nodes.json.j2"))
    assert [len(set(pool)) for pool in pools.values()] == [len(ALL)] * 2
    config = site.render("redis-memcached/nutcracker.yml.j2")
    site.run("nutcracker", "-c", "nutcracker.yml", "-a", "127.0.0.1", "-o", "/dev/stderr", nutcracker_yml=config)

    def count_servers():
        with socket.create_connection(("127.0.0.1", 22222), DEADLINE_S) as connection, connection.makefile() as stats:
            found = json.load(stats)
        return [sum(isinstance(value, dict) for value in found[pool].values()) for pool in pools]

    until(lambda: count_servers() == [len(ALL)] * 2, "twemproxy has all servers")


def test_with_a_state_file_a_new_haproxy_has_its_servers_while_the_agent_is_down(site):
    settings = "global\n server-state-file state\n stats socket unix@state.sock\n"
    settings += "defaults\n load-server-state-from-file global\n"
    site.start_agent(range(3))
    with contextlib.ExitStack() as first, socket.socket(socket.AF_UNIX) as stats:
        site.stack, kept = first, site.stack
        site.start_haproxy(settings + MANUAL)
        until_used(range(3))
        stats.connect(str(site.directory / "state.sock"))
        stats.sendall(b"show servers state\n")
        with stats.makefile() as answer:
            (site.directory / "state").write_text(answer.read())
    site.stack = kept
    site.agent.kill()
    site.start_haproxy(settings + MANUAL)
    until_used(range(3))
    assert {ask() for _ in range(6)} == hosts(range(3))
