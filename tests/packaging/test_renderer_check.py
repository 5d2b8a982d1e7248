"""With the health check of docs/guides/render.md, another host notices a load balancer that is out of date."""

import json
import re
import subprocess

import pytest
from playwright.sync_api import expect

from tests.harness.browser import DEADLINE_MS, PROGRAM, Tab, start_browser
from tests.harness.debian import debian_package
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.tutorial import Reader
from tests.harness.waiting import eventually
from tests.manual.pages import ROOT
from tests.packaging.pages import find_block

pytestmark = [pytest.mark.integration, pytest.mark.release, pytest.mark.root, pytest.mark.linux]

SETTINGS = 'http_addr = "127.0.0.1:8500"\nmetrics_addr = "127.0.0.1:9464"\nevent_handlers = ["rollout:noop=true"]'

BREAK_TEMPLATE = "echo nonsense >> /etc/serfmp/render/haproxy.cfg.j2; systemctl reload serfmp-render"
FIX_TEMPLATE = "sed -i /nonsense/d /etc/serfmp/render/haproxy.cfg.j2; systemctl restart serfmp-render"


def fires(host, alert, directory):
    """Return whether an example alert would fire if the host's metrics for the renderer stayed as they are."""
    metrics = re.findall(r'(?m)^(\S+service="renderer"\S+) (\S+)', host.run("curl -s 127.0.0.1:9464/metrics"))
    query = f'count(ALERTS{{alertname="{alert}", alertstate="firing"}})'
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": f"{value}+0x6"} for series, value in metrics],
        "promql_expr_test": [{"expr": query, "eval_time": "6m", "exp_samples": [{"labels": "{}", "value": 1}]}],
    }
    file = directory / "test.json"
    file.write_text(json.dumps({"rule_files": [str(ROOT / "examples/monitoring/alerts.yml")], "tests": [test]}))
    return subprocess.run(["promtool", "test", "rules", file], check=False).returncode == 0


def render_examples(host):
    """Return the output of the tutorial's template, and of those in the examples."""
    templates = "/etc/serfmp/render/*.j2 /usr/share/doc/serfmp/examples/*/*.j2"
    text = host.run(f"for file in {templates}; do DIR=. serfmp render -once -template=$file:out; cat out; done")
    return re.sub(r"(?m)^@ SOA .*", "", text)  # the serial follows the clock


@pytest.mark.timeout(900)
def test_a_failing_or_stopped_renderer_reaches_the_web_ui_and_the_alerts(tmp_path):
    require("haproxy", "nginx", "curl", "promtool", PROGRAM)
    with hosts("lb", "web1", "web2") as booted:
        lb, web1, _ = booted
        reader = Reader(booted)
        reader.start_servers()
        reader.copy_package(debian_package())
        for title in ("Create a cluster", "Run a service", "Put haproxy in front"):
            reader.follow(title)
        lb.run("rm /etc/serfmp/renderer.toml; systemctl reload serfmp")
        rendered = render_examples(lb)
        for host in booted:
            host.run("cat > /etc/serfmp/more.toml; systemctl restart serfmp", stdin=SETTINGS)
        lb.run(find_block("guides/render.md", "cp /usr/share/doc"))

        with web1.entered(), start_browser() as browser:
            page = Tab(browser, "127.0.0.1:8500").show()

            def await_state(reason, *, is_failing):
                eventually(lambda: reason in web1.attempt("serfmp services renderer").stdout, 120, reason, interval_s=1)
                banner = "renderer has no passing instance" if is_failing else "All is well"
                expect(page.locator("body")).to_contain_text(banner, timeout=DEADLINE_MS)
                for host, alert in ((lb, "SerfmpCheckFailing"), (web1, "SerfmpServiceDown")):
                    eventually(lambda host=host, alert=alert: fires(host, alert, tmp_path) == is_failing, 30, alert)

            await_state("passing", is_failing=False)
            assert render_examples(lb) == rendered
            lb.run("serfmp rollout noop -node=lb -drain=1s")

            lb.run(BREAK_TEMPLATE)
            await_state("cannot update /etc/haproxy/haproxy.cfg", is_failing=True)
            lb.run(FIX_TEMPLATE)
            await_state("passing", is_failing=False)
            lb.run("systemctl stop serfmp-render")
            await_state("serfmp-render is not running", is_failing=True)

        report = json.loads(web1.attempt("serfmp rollout noop -gate=3s -format=json").stdout)
        states = {row["node"]: row["state"] for row in report["nodes"]}
        assert states == {"lb": "unhealthy", "web1": "waiting", "web2": "waiting"}
        web1.run("serfmp rollout noop -replace -skip=lb; serfmp rollout noop -service=web")
