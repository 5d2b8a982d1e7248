"""Every way to read a service gives the same last list, and marks it, when an agent has lost all other members."""

import json

import dns.rcode
import pytest

from serfmp.client import Client
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.discovery import DEADLINE_S, Directory, ask_dns, http_get
from tests.render.test_render import renderer

pytestmark = pytest.mark.integration

TEMPLATE = "{% for one in services.web | passing %}{{ one.node }}:{{ one.port }} {{ one.tags.rack }}{% endfor %}."


def test_all_interfaces_keep_the_last_list_also_across_a_restart(launch, loopback, tmp_path):
    metrics, out = loopback.endpoint(), tmp_path / "out"
    (tmp_path / "t.j2").write_text(TEMPLATE)
    web = launch.serfmp("web1", tags={"svc.web": "80", "svc.db": "5432:down", "rack": "r7"})
    extra = [f"-state-dir={tmp_path}/state", f"-retry-join={web.bind}", f"-metrics-addr={metrics}"]
    first = Directory(launch.serfmp, loopback, "balancer", extra=extra)
    eventually(lambda: first.resolve("web.service.serf"), DEADLINE_S, "the instance")

    def check(directory, doubt):
        eventually(lambda: "Serving the last known instances" in directory.agent.log(), DEADLINE_S, "the warning")
        assert directory.resolve("web.service.serf", "SRV") == ["1 1 80 web1.node.serf."]
        assert directory.resolve("web1.node.serf") == [web.bind.host]
        assert ask_dns(directory.dns, "db.service.serf").rcode() == dns.rcode.SERVFAIL
        reply = directory.get("/v1/health/service/web?passing")
        assert [row["Node"]["Node"] for row in reply.json()] == ["web1"]
        assert (reply.headers["X-Serfmp-Doubt"], reply.headers["X-Serfmp-Kept"]) == (doubt, "true")
        assert "web" in directory.get("/v1/catalog/services").json()
        assert directory.get("/v1/health/service/db?passing").status == (200 if doubt == "cut-off" else 503)
        with Client(str(directory.agent.options.rpc)) as client:
            report = client.service_report("web")
            assert (report.kept, client.services("web", passing=True)) == (("web",), report.instances)
            assert client.stats()["serf"]["doubt"] == report.doubt
        listed = json.loads(run_command(directory.agent, "services", "-passing", "-format=json").stdout)
        assert [row["node"] for row in listed["services"]] == ["web1"]
        fresh = tmp_path / doubt
        assert run_command(directory.agent, "render", "-once", f"-template={tmp_path}/t.j2:{fresh}").returncode == 0
        assert fresh.read_text() == "web1:80 r7."
        eventually(lambda: b"serfmp_services_doubt 1" in http_get(metrics, "/metrics").body, DEADLINE_S, "the metric")

    web.kill()
    check(first, "cut-off")
    first.agent.kill()
    first.agent.wait_exit(DEADLINE_S)
    second = Directory(launch.serfmp, loopback, "balancer", extra=extra)
    check(second, "joining")

    with renderer(second.agent, f"-template={tmp_path}/t.j2:{out}"):
        eventually(lambda: out.exists() and out.read_text() == "web1:80 r7.", DEADLINE_S, "the kept list")
        assert run_command(second.agent, "force-leave", "web1").returncode == 0
        # The agent has still not joined, so it does not know that the service is empty.
        eventually(lambda: second.get("/v1/health/service/web").status == 503, DEADLINE_S, "the member is forgotten")
        assert out.read_text() == "web1:80 r7."
        launch.serfmp("other", join=[second.agent])
        eventually(lambda: out.read_text() == ".", DEADLINE_S, "the file is empty")


def test_a_file_made_from_a_last_list_stays_after_a_restart_without_stored_lists(launch, tmp_path):
    (tmp_path / "t.j2").write_text(TEMPLATE)
    words, out = ["render", "-once", f"-template={tmp_path}/t.j2:{tmp_path}/out"], tmp_path / "out"
    web = launch.serfmp("web1", tags={"svc.web": "80", "rack": "r7"})
    first = launch.serfmp("balancer", extra=[f"-retry-join={web.bind}"])
    first.wait_statuses({"balancer": "alive", "web1": "alive"}, DEADLINE_S)
    web.kill()
    first.wait_log("Serving the last known instances", DEADLINE_S)
    assert (run_command(first, *words).returncode, out.read_text()) == (0, "web1:80 r7.")
    first.kill()
    second = launch.serfmp("balancer", extra=[f"-retry-join={web.bind}"])
    assert (run_command(second, *words).returncode, out.read_text()) == (3, "web1:80 r7.")
