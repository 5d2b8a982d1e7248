"""Unchanged clients of Consul register with one agent, and others use the instances through a second agent.

Each test has a network namespace of its own, so that Consul's port is free and no program reaches another host.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import consul
import pytest

from tests.harness import Endpoint, eventually
from tests.harness.agents import ROOT
from tests.harness.commands import run_command
from tests.harness.consul import from_conda, send
from tests.harness.discovery import DEADLINE_S, http_get, own_network, running
from tests.harness.programs import require

pytestmark = [pytest.mark.integration, pytest.mark.root]

WRITER, READER = Endpoint("127.0.0.1", 8500), Endpoint("127.0.0.12", 8500)
FRONT, NOMAD = Endpoint("127.0.0.1", 9000), Endpoint("127.0.0.1", 4646)

TRAEFIK = {
    "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
    "entryPoints": {"web": {"address": str(FRONT)}},
    "providers": {"consulCatalog": {"endpoint": {"address": str(READER)}, "exposedByDefault": False, "watch": True}},
}

SERVER = """\
import http.server, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())

http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
"""A web server that answers with its port."""

# By default Nomad probes the addresses of clouds and Docker's socket, and asks for updates.
NOMAD_CONFIG = """\
disable_update_check = true
client {
  cpu_total_compute = 4000
  options = {
    "fingerprint.allowlist" = "arch,consul,cpu,host,memory,network,nomad,signal,storage"
    "driver.allowlist" = "raw_exec"
  }
}
"""

JOB = """\
job "shop" {
  group "web" {
    count = 3
    update { min_healthy_time = "1s" }
    network {
      port "http" {}
    }
    service {
      name = "shop"
      port = "http"
      tags = ["traefik.enable=true", "traefik.http.routers.shop.rule=Host(`shop.example`)"]
      meta { version = "2" }
      check {
        type = "http"
        path = "/"
        interval = "1s"
        timeout = "10s"
      }
    }
    task "server" {
      driver = "raw_exec"
      config {
        command = "PYTHON"
        args = ["SCRIPT", "${NOMAD_PORT_http}"]
      }
      resources { memory = 32 }
    }
  }
}
"""


@pytest.fixture
def cluster(launch, tmp_path):
    """Provide a context manager with both agents. It yields a function that runs a program until the end."""

    @contextlib.contextmanager
    def start():
        (tmp_path / "server.py").write_text(SERVER)
        (tmp_path / "traefik.yml").write_text(json.dumps(TRAEFIK))
        with own_network(), contextlib.ExitStack() as stack:
            extra = ["-registration", f"-state-dir={tmp_path}/state", f"-http-addr={WRITER}"]
            writer = launch.serfmp("writer", bind=Endpoint(WRITER.host, 7946), extra=extra)
            launch.serfmp("reader", bind=Endpoint(READER.host, 7946), join=[writer], extra=[f"-http-addr={READER}"])
            yield lambda *command: stack.enter_context(running(command, tmp_path))

    return start


def wait_for(read, expected):
    ignored = (OSError, AssertionError, consul.ConsulException)

    def holds():
        assert read() == expected
        return True

    eventually(holds, DEADLINE_S, repr(expected), ignoring=ignored, interval_s=0.2)


def output_of(*command, **environment):
    environment = {**os.environ, "CHECKPOINT_DISABLE": "1", **environment}
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120, env=environment)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def list_passing(name):
    return [entry["Service"] for entry in http_get(READER, f"/v1/health/service/{name}?passing").json()]


def ask_traefik(host):
    """Return the ports of the servers that answer some requests, or the statuses of errors."""
    replies = [http_get(FRONT, "/", {"Host": host}) for _ in range(6)]
    return {int(reply.body) if reply.status == 200 else reply.status for reply in replies}


def test_py_consul_registers_sends_heartbeats_and_finds_the_instance_on_another_node(cluster):
    with cluster():
        agent, reader = consul.Consul(WRITER.host).agent, consul.Consul(READER.host)

        def find():
            entries = reader.health.service("web", passing=True, tag="v2")[1]
            return [(one["Node"]["Node"], one["Service"]["ID"], one["Service"]["Meta"]) for one in entries]

        found = [("writer", "web:1", {"team": "a"})]
        check = consul.Check.ttl("10m")
        assert agent.service.register("web", "web:1", port=80, tags=["v2"], meta={"team": "a"}, check=check)
        assert agent.check.ttl_pass("service:web:1", "fine")
        assert agent.checks()["service:web:1"]["Output"] == "fine"
        wait_for(find, found)
        assert agent.service.maintenance("web:1", True, "disk")
        wait_for(find, [])
        assert agent.service.maintenance("web:1", False)
        assert agent.check.register("the port", consul.Check.tcp(WRITER.host, WRITER.port, "1s"), service_id="web:1")
        wait_for(lambda: agent.checks()["the port"]["Status"], "passing")
        wait_for(find, found)
        assert agent.service.deregister("web:1")
        wait_for(find, [])
        with pytest.raises(consul.ConsulException, match="does not have associated TTL"):
            agent.check.ttl_pass("service:web:1")


def test_the_package_for_node_registers_and_sends_heartbeats(cluster, tmp_path):
    require("npx")
    flags = ["--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
    output_of("npm", "install", f"--prefix={tmp_path}", *flags, "consul@2.0.1")
    with cluster():
        script = Path(__file__).with_name("node_consul.js")
        seen = json.loads(output_of("node", str(script), NODE_PATH=f"{tmp_path}/node_modules"))
    one = ["web/1"]
    assert seen == [[one, ["critical"]], [one, ["passing"]], [one, ["critical", "passing"]], [[], []], 500]


def test_the_command_of_consul_registers_a_file_of_hcl_and_hcl2json_makes_it_a_file_for_us(cluster, tmp_path):
    program, converter, file = from_conda("consul"), from_conda("hcl2json"), tmp_path / "web.hcl"
    check = f'check {{\n  tcp = "{WRITER}"\n  interval = "1s"\n}}\n'
    file.write_text(f'service {{\nname = "web"\nport = 80\ntags = ["v2"]\nmeta {{\n  team = "a"\n}}\n{check}}}\n')
    with cluster():
        output_of(program, "services", "register", str(file))
        wait_for(lambda: [(one["Tags"], one["Meta"]) for one in list_passing("web")], [(["v2"], {"team": "a"})])
        output_of(program, "maint", "-enable", "-service=web", "-reason=disk")
        assert "disk" in output_of(program, "maint")
        wait_for(lambda: list_passing("web"), [])
        output_of(program, "services", "deregister", str(file))
        output_of(program, "services", "register", "-name=db", "-port=5432")
        wait_for(lambda: output_of(program, "catalog", "services", f"-http-addr={READER}"), "db\n")
        output_of(program, "maint", "-enable", "-reason=kernel")
        wait_for(lambda: (list_passing("db"), output_of(program, "maint").startswith("Node:")), ([], True))
        output_of(program, "maint", "-disable")
        wait_for(lambda: len(list_passing("db")), 1)
    (tmp_path / "web.json").write_text(output_of(converter, str(file)))
    output_of(sys.executable, "-m", "serfmp", "agent", "-check", "-bind=127.0.0.1", f"-config-file={tmp_path}/web.json")


def test_traefik_routes_by_tags_and_prometheus_relabels_by_meta(cluster, tmp_path):
    traefik, prometheus, web = from_conda("traefik"), from_conda("prometheus"), Endpoint("127.0.0.1", 9090)
    job = {
        "job_name": "web",
        "consul_sd_configs": [{"server": str(READER), "refresh_interval": "1s"}],
        "relabel_configs": [{"source_labels": ["__meta_consul_service_metadata_team"], "target_label": "team"}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))

    def list_teams():
        targets = http_get(web, "/api/v1/targets").json()["data"]["activeTargets"]
        return {one["labels"]["instance"]: one["labels"].get("team") for one in targets}

    with cluster() as run:
        run(traefik, "--configFile=traefik.yml")
        run(prometheus, f"--web.listen-address={web}")
        servers = {}
        for port, team in (8001, "a"), (8002, "a"), (8003, "b"):
            servers[port] = run(sys.executable, "server.py", str(port))
            service = {
                "Name": f"web-{team}",
                "ID": f"web-{port}",
                "Port": port,
                "Tags": ["traefik.enable=true", f"traefik.http.routers.{team}.rule=Host(`{team}.example`)"],
                "Meta": {"team": team},
                "Check": {"HTTP": f"http://localhost:{port}/", "Interval": "1s"},
            }
            assert send(WRITER, "service/register", service).status == 200
        wait_for(lambda: (ask_traefik("a.example"), ask_traefik("b.example")), ({8001, 8002}, {8003}))
        wait_for(list_teams, {"127.0.0.1:8001": "a", "127.0.0.1:8002": "a", "127.0.0.1:8003": "b"})
        servers[8001].kill()
        wait_for(lambda: ask_traefik("a.example"), {8002})


@pytest.mark.long
def test_nomad_deploys_three_instances_that_traefik_on_another_node_serves(cluster, tmp_path):
    nomad, traefik = from_conda("nomad"), from_conda("traefik")
    (tmp_path / "nomad.hcl").write_text(NOMAD_CONFIG)
    (tmp_path / "job.hcl").write_text(JOB.replace("PYTHON", sys.executable).replace("SCRIPT", f"{tmp_path}/server.py"))
    # As root it would change the control groups of the host. Its tasks end with the namespace of processes.
    apart = ["unshare", "--map-user=1000", "--map-group=1000", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with cluster() as run:
        run(*apart, nomad, "agent", "-dev", "-config=nomad.hcl", f"-data-dir={tmp_path}/nomad")
        run(traefik, "--configFile=traefik.yml")
        wait_for(lambda: [node["Status"] for node in http_get(NOMAD, "/v1/nodes").json()], ["ready"])
        output_of(nomad, "job", "run", "-detach", f"{tmp_path}/job.hcl")
        # Nomad decides that by the checks which it reads from the agent.
        wait_for(lambda: [one["Status"] for one in http_get(NOMAD, "/v1/deployments").json()], ["successful"])
        wait_for(lambda: [one["Meta"]["version"] for one in list_passing("shop")], ["2"] * 3)
        wait_for(lambda: ask_traefik("shop.example"), {one["Port"] for one in list_passing("shop")})
        output_of(nomad, "job", "stop", "-detach", "shop")
        wait_for(lambda: http_get(READER, "/v1/health/service/shop").json(), [])
        wait_for(lambda: ask_traefik("shop.example"), {404})
    errors = [line for line in (tmp_path / "unshare.log").read_text().splitlines() if "response code" in line]
    assert errors == []


@pytest.mark.long
def test_nomad_works_as_the_guide_says(launch, tmp_path):
    nomad, key = from_conda("nomad"), "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="
    section = (ROOT / "docs/guides/nomad.md").read_text()
    settings, variables, job = re.findall(r"^```(?:toml|ini|hcl)\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    job = job.replace("color=", '{{ range service "canary.db" }}a tag that no instance has{{ end }}color=')
    (tmp_path / "nomad.token").write_text("secret\n")
    (tmp_path / "agent.toml").write_text(settings.replace("/etc/serfmp", str(tmp_path)))
    (tmp_path / "nomad.hcl").write_text(NOMAD_CONFIG)
    (tmp_path / "job.hcl").write_text(job.replace("/usr/bin/python3", sys.executable))
    apart = ["unshare", "--map-user=1000", "--map-group=1000", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [
        *apart,
        "env",
        variables.strip().replace("=TOKEN", "=secret"),
        nomad,
        "agent",
        "-dev",
        "-config=nomad.hcl",
    ]

    def find_port():
        (found,) = http_get(WRITER, "/v1/health/service/shop?passing", {"X-Consul-Token": "secret"}).json()
        return found["Service"]["Port"]

    with own_network():
        extra = [f"-config-file={tmp_path}/agent.toml", f"-state-dir={tmp_path}/state", f"-encrypt={key}"]
        agent = launch.serfmp("one", bind=Endpoint(WRITER.host, 7946), extra=extra)
        other = launch.serfmp(
            "two",
            join=[agent],
            tags={"svc.db": "5432"},
            extra=["-orchestration", *extra[2:], f"-state-dir={tmp_path}/two"],
        )
        assert run_command(other, "value", "set", "shop/color", "green", "-wait").returncode == 0
        other.kill()  # the template also names a service that never had an instance
        agent.wait_statuses({"one": "alive", "two": "failed"}, DEADLINE_S)
        with running([*command, f"-data-dir={tmp_path}/nomad"], tmp_path):
            wait_for(lambda: [node["Status"] for node in http_get(NOMAD, "/v1/nodes").json()], ["ready"])
            output_of(nomad, "job", "run", "-detach", f"{tmp_path}/job.hcl")
            port = eventually(find_port, DEADLINE_S, "it passes", ignoring=(ValueError, AssertionError), interval_s=0.2)
            page = http_get(Endpoint("127.0.0.1", port), "/").body.decode()
            assert page.split() == ["color=green", f"db={other.bind.host}:5432"]


@pytest.mark.long
def test_the_servers_of_nomad_gossip_with_an_agent_through_a_rotation_of_the_key(launch, tmp_path):
    """They have Serf 0.10 and memberlist 0.5, and our other tests meet only Serf 0.9."""
    nomad, key = from_conda("nomad"), "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="
    (tmp_path / "keys.json").write_text(json.dumps([key]))
    everyone = {"one": "alive", "s1.global": "alive", "s2.global": "alive"}
    with own_network(), contextlib.ExitStack() as stack:
        # Nomad admits only servers. It does not call one of another region.
        tags = {"role": "nomad", "region": "other", "dc": "dc1", "port": "1", "build": "1.11.0", "vsn": "1"}
        agent = launch.serfmp("one", profile="lan", tags=tags, extra=[f"-keyring-file={tmp_path}/keys.json"])
        for number in 1, 2:
            home, host = tmp_path / f"s{number}", f"127.0.0.{number + 1}"
            home.mkdir()
            settings = {
                "name": home.name,
                "data_dir": str(home),
                "bind_addr": host,
                "advertise": dict.fromkeys(["http", "rpc", "serf"], host),
                "disable_update_check": True,
                "consul": {"auto_advertise": False, "server_auto_join": False},
                "server": {"enabled": True, "bootstrap_expect": 2, "encrypt": key},
            }
            (home / "nomad.json").write_text(json.dumps(settings))
            stack.enter_context(running([nomad, "agent", "-config=nomad.json"], home))
            eventually(partial(agent.join, f"{host}:4648"), DEADLINE_S, "a join", ignoring=(AssertionError,))
        agent.wait_statuses(everyone, DEADLINE_S)
        wait_for(lambda: run_command(agent, "keys", "-rotate").returncode, 0)
        (new,) = json.loads((tmp_path / "keys.json").read_text())
        assert new != key
        assert [json.loads(path.read_text()) for path in tmp_path.glob("s?/server/serf.keyring")] == [[new]] * 2
        agent.set_tags({"after": "rotation"})
        for host in "127.0.0.2", "127.0.0.3":
            members = partial(http_get, Endpoint(host, 4646), "/v1/agent/members")
            wait_for(lambda members=members: "rotation" in members().body.decode(), expected=True)
        assert agent.statuses() == everyone
