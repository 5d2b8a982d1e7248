"""The dashboard and the alert rules of examples/monitoring, compared with what a real agent exports."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from serfmp.client import Client
from tests.harness import eventually
from tests.harness.certificates import Authority

pytestmark = pytest.mark.integration

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "monitoring"
NAME = re.compile(r"\b(?:serf|serfmp|memberlist|agent)_\w+")


def test_an_agent_exports_every_name_that_dashboard_and_rules_use(launch, loopback, tmp_path):
    dashboard = json.loads((EXAMPLE / "dashboard.json").read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    (group,) = yaml.safe_load((EXAMPLE / "alerts.yml").read_text())["groups"]
    expressions += [rule["expr"] for rule in group["rules"]]
    missing = set(NAME.findall(" ".join(expressions)))
    address = loopback.endpoint(loopback.address())
    extra = [
        f"-metrics-addr={address}",
        f"-service=web:{address.port}",
        "-orchestration",
        f"-state-dir={tmp_path / 's'}",
    ]
    extra += [f"-{kind}-addr={loopback.endpoint(address.host)}" for kind in ("dns", "http")]
    cert, key = Authority(tmp_path / "tls").issue("a")
    secured = loopback.endpoint()  # the harness does not speak TLS, so this is another agent
    launch.serfmp("tls", extra=[f"-rpc-tls-cert={cert}", f"-rpc-tls-key={key}", f"-metrics-addr={secured}"], wait=False)
    extra.append("-registration")
    agent = launch.serfmp("a", handlers=["user=true"], extra=extra, env={"SERFMP_EXPECTED_SERVICES": "shop"})
    launch.serfmp("b", join=[agent])
    agent.event("deploy")

    def has_all():
        for source in address, secured:
            with build_opener(ProxyHandler({})).open(f"http://{source}/metrics", timeout=30) as page:
                missing.difference_update(NAME.findall(page.read().decode()))
        return not missing

    with suppress(AssertionError):
        eventually(has_all, 30, "all names are exported", interval_s=0.5, ignoring=(OSError,))
    assert missing == set()


def test_the_gauges_of_a_handler_disappear_with_its_last_run(launch, loopback, tmp_path):
    address, file = loopback.endpoint(loopback.address()), tmp_path / "agent.json"
    file.write_text(json.dumps({"event_handlers": [{"name": "old", "run": "sleep 600", "on": ["user"]}]}))
    agent = launch.serfmp("a", extra=[f"-metrics-addr={address}", f"-config-file={file}"])

    def read_sizes():
        with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=30) as page:
            return dict(re.findall(r'serfmp_handler_queue_size\{handler="(.*)"\} (\d+)', page.read().decode()))

    for _ in range(3):
        agent.event("go")
    eventually(lambda: read_sizes() == {"old": "2"}, 60, "two runs are queued")
    file.write_text(json.dumps({"event_handlers": [{"name": "new", "run": "true"}]}))
    with Client(str(agent.options.rpc)) as client:
        client.reload()
        eventually(lambda: read_sizes() == {"old": "2", "new": "0"}, 60, "both are shown")
        client.cancel_handler("old")
    eventually(lambda: read_sizes() == {"new": "0"}, 60, "the removed handler is gone")
