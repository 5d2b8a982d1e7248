"""Real clients, set up as in docs/reference/discovery.md, stop using a service that is killed while its agent lives.

Each test has a network namespace of its own, so that the page's ports are free and no program reaches another host.
"""

import contextlib
import json
import re
import shutil
import subprocess
import sys

import consul
import pytest

from tests.harness import Endpoint, eventually
from tests.harness.agents import ROOT
from tests.harness.discovery import DEADLINE_S, conda_program, http_get, own_network, running

pytestmark = [pytest.mark.integration, pytest.mark.root]

PAGE = dict(
    re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs/reference/discovery.md").read_text(), re.MULTILINE | re.DOTALL)
)
HOSTS = {"web1": "127.0.0.11", "web2": "127.0.0.12"}
FRONT = Endpoint("127.0.0.1", 9000)
SERVICE = '[[services]]\nname = "web"\nport = 8080\ncheck = { tcp = true, every = "200ms", timeout = "5s", fall = 1 }\n'


def installed(name):
    return shutil.which(name) or pytest.skip(f"{name} IS NOT INSTALLED")


def from_conda(name):
    return conda_program(name) or pytest.skip(f"NO micromamba HERE: {name} of conda-forge is not tested")


@pytest.fixture
def follows(launch, tmp_path):
    """Provide a function that runs a client beside two web servers, and kills one of them.

    `uses()` returns the addresses that the client uses; `files` are written for the client.
    """

    def run(uses, *command, **files):
        for name, text in {"service_toml": SERVICE, **files}.items():
            (tmp_path / name.replace("_", ".")).write_text(text)
        with own_network(), contextlib.ExitStack() as stack:
            agents, servers = [], []
            for node, host in HOSTS.items():
                (tmp_path / node).mkdir()
                (tmp_path / node / "index.html").write_text(host)
                server = [sys.executable, "-m", "http.server", "-b", host, "8080"]
                servers.append(stack.enter_context(running(server, tmp_path / node)))
                extra = [f"-config-file={tmp_path}/service.toml"]
                extra += [] if agents else ["-dns-addr=127.0.0.1:8600", "-http-addr=127.0.0.1:8500"]
                agents.append(launch.serfmp(node, bind=Endpoint(host, 7946), join=agents, extra=extra))
            if command:
                stack.enter_context(running(command, tmp_path))
            options = {"ignoring": (OSError, AssertionError, consul.ConsulException), "interval_s": 0.25}
            eventually(lambda: uses() == set(HOSTS.values()), DEADLINE_S, "both are used", **options)
            servers[1].kill()
            eventually(lambda: uses() == {HOSTS["web1"]}, DEADLINE_S, "only web1 is used", **options)
            assert agents[0].statuses() == dict.fromkeys(HOSTS, "alive")

    return run


def dig(port, *words):
    command = [installed("dig"), "@127.0.0.1", "-p", str(port), "+short", "+tries=1", *words, "web.service.serf"]
    return set(subprocess.run(command, capture_output=True, text=True, check=False).stdout.split())


def ask_proxy():
    """Return the servers that answer some requests; a request to the killed server gives the status of the error."""
    replies = [http_get(FRONT, "/", {"Host": "web.example.com"}) for _ in range(6)]
    return {reply.body.decode() if reply.status == 200 else reply.status for reply in replies}


def list_targets(**labels):
    """Return the addresses of the targets of Prometheus that have these labels."""
    targets = http_get(FRONT, "/api/v1/targets").json()["data"]["activeTargets"]
    chosen = [one["labels"] for one in targets if labels.items() <= (one["discoveredLabels"] | one["labels"]).items()]
    return {one["instance"].removesuffix(":8080") for one in chosen}


def test_dig_over_udp_and_tcp(follows):
    follows(lambda: found if (found := dig(8600)) == dig(8600, "+tcp") else None)


def test_dnsmasq_as_a_forwarder(follows):
    flags = "--no-daemon", "--no-resolv", "--no-hosts", "--conf-file=dnsmasq.conf"
    follows(lambda: dig(53), installed("dnsmasq"), *flags, dnsmasq_conf=PAGE["dnsmasq"])


def test_coredns_as_a_forwarder(follows):
    follows(lambda: dig(53), from_conda("coredns"), Corefile=PAGE["coredns"])


def test_haproxy_with_a_server_template(follows):
    # Without retries and checks, only DNS keeps requests from the killed server.
    front = f"frontend all\n mode http\n bind {FRONT}\n default_backend web\n"
    recipe = re.sub(r" +default-server check .*\n", "", PAGE["haproxy"]) + "    retries 0\n"
    follows(ask_proxy, installed("haproxy"), "-db", "-f", "haproxy.cfg", haproxy_cfg=front + recipe)


def test_prometheus_with_http_sd_keeps_a_failing_target_unless_it_asks_for_passing_ones(follows):
    def uses():
        passing = list_targets(job="passing")
        assert list_targets(job="web", __meta_serf_state="passing") == passing
        assert list_targets(job="web", node="web2") == {HOSTS["web2"]}
        return passing

    discovery = {"url": "http://127.0.0.1:8500/prometheus?service=web&passing", "refresh_interval": "1s"}
    config = f"{PAGE['prometheus']}  - {json.dumps({'job_name': 'passing', 'http_sd_configs': [discovery]})}\n"
    flags = "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={FRONT}"
    follows(uses, installed("prometheus"), *flags, prometheus_yml=config)


def test_prometheus_with_consul_sd(follows):
    job = {
        "job_name": "web",
        "consul_sd_configs": [{"server": "127.0.0.1:8500", "refresh_interval": "1s"}],
        "relabel_configs": [{"source_labels": ["__meta_consul_health"], "regex": "passing", "action": "keep"}],
    }
    command = from_conda("prometheus"), f"--web.listen-address={FRONT}"
    follows(list_targets, *command, prometheus_yml=json.dumps({"scrape_configs": [job]}))


@pytest.mark.parametrize("mode", ["watch: true", "refreshInterval: 500ms"])
def test_traefik_with_the_consul_catalog(follows, mode):
    own = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
    own += f"entryPoints: {{web: {{address: '{FRONT}'}}}}\n"
    config = own + PAGE["traefik"].replace("watch: true", mode)
    follows(ask_proxy, from_conda("traefik"), "--configFile=traefik.yml", traefik_yml=config)


def test_py_consul_with_blocking_queries(follows):
    api, index = consul.Consul("127.0.0.1", 8500), None

    def uses():
        nonlocal index
        index, entries = api.health.service("web", passing=True, index=index, wait="10m")
        return {entry["Service"]["Address"] for entry in entries}

    with api.http.session:
        follows(uses)
