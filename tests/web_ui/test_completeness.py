"""The web UI hides nothing that it knows, and says what it does not know."""

import json
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from playwright.sync_api import expect

from serfmp.client import Client
from serfmp.discovery.web_ui.rollout_routes import LISTED_LIMIT
from serfmp.discovery.web_ui.timeline import GAP_TIME
from tests.harness import eventually
from tests.harness.commands import LIMIT_S, run_command
from tests.harness.consul import send
from tests.harness.rollouts import finish

pytestmark = pytest.mark.integration


def rows(page, *texts):
    found = page.locator("tbody tr")
    for text in texts:
        found = found.filter(has_text=text)
    return found


def configure(tmp_path, **settings):
    (tmp_path / "more.json").write_text(json.dumps(settings))
    return f"-config-file={tmp_path}/more.json"


@pytest.mark.parametrize("kind", ["tagged", "untagged"])
def test_the_overview_names_an_expected_service_that_is_missing_as_doctor_does(
    fleet, loopback, open_tab, tmp_path, kind
):
    own, http = loopback.endpoint(), loopback.endpoint()
    fleet.add("own", kind, extra=[f"-http-addr={own}"])
    app = fleet.add(
        "app", extra=[f"-http-addr={http}", configure(tmp_path, registration=True, expected_services=["api"])]
    )
    page = open_tab(own).show()
    expect(page.locator("h1")).to_have_text("api is missing on 1 host")
    problem = page.locator("[data-title=Problem]").inner_text()
    assert "app" in problem
    assert problem in run_command(app, "doctor").stdout
    assert send(http, "service/register", {"Name": "api", "Port": 80}).status == 200
    expect(page.locator("h1")).to_have_text("All is well")


def test_drains_displace_no_failure_and_the_timeline_says_since_when_it_is_complete(fleet, tab, tmp_path):
    services = [{"name": "api", "id": f"api-{number}", "port": 1 + number} for number in range(70)]
    many = fleet.add("many", extra=[configure(tmp_path, services=services)])
    victim, page = fleet.add("victim"), tab.show("timeline?q=victim")
    expect(rows(page, "joined")).to_be_visible()
    victim.kill()
    expect(rows(page, "failed")).to_be_visible()
    tab.show("timeline?q=api-69")
    for command, state in [("drain", "draining"), ("undrain", "passing")] * 3:
        assert run_command(many, command).returncode == 0
        expect(rows(page).first).to_contain_text(state)
    page.get_by_label("Filter").fill("failed")
    for _ in ("live", "from a snapshot"):
        expect(rows(page)).to_contain_text(["victim"])
        expect(page.locator("[data-key='Incomplete history']")).to_contain_text("services are complete only after")
        page.reload()


@pytest.mark.parametrize("stop", ["kill", "leave"])
def test_a_service_that_a_restarted_member_lacks_is_removed(fleet, tab, tmp_path, stop):
    services = [{"name": "web", "port": 80}, {"name": "api", "port": 81, "tags": ["in-the-record"]}]
    fleet.add("witness")
    agent = fleet.add("app", tags={"svc.cache": "82"}, extra=[configure(tmp_path, services=services)])
    page = tab.show("instances")
    expect(rows(page)).to_have_count(3)
    getattr(agent, stop)()
    expect(rows(tab.show("timeline"), re.compile("failed|left"))).to_be_visible()
    fleet.restart("app", tags={}, extra=[configure(tmp_path, services=services[:1])])
    page.get_by_label("Kind").select_option(label="removed")
    expect(rows(page, "api on app")).to_be_visible()
    expect(rows(page, "cache on app")).to_be_visible()
    expect(rows(page)).to_have_count(2)
    page.get_by_label("Kind").select_option(label="joined")
    expect(page.locator("[data-title=Change]")).to_have_text(["joined"] * 3)


def test_a_pause_of_the_agent_is_a_gap_in_the_timeline(fleet, tab):
    other, page = fleet.add("other"), tab.show("timeline")
    expect(rows(page, "joined")).to_be_visible()
    fleet.agents["own"].pause_tree()
    other.set_tags({"color": "blue"})
    until = time.monotonic() + GAP_TIME + 1
    eventually(lambda: time.monotonic() > until, LIMIT_S, "the pause is long enough for a gap")
    fleet.agents["own"].resume_tree()
    expect(rows(page, "gap")).to_contain_text("paused")
    expect(rows(page, "color=blue").locator("[data-title=Time]")).to_contain_text("between")
    page.get_by_label("Filter").fill("missed-event")
    expect(rows(page)).to_contain_text(["gap"])


def test_a_long_payload_and_a_long_value_open_whole_and_are_found(fleet, tab):
    agent, payload, value = fleet.agents["own"], "p" * 144 + "needle", "<b>line</b>\n" * 330 + "needle"
    agent.event("long", payload.encode())
    agent.event("short", b"hay")
    page = tab.show("timeline?q=needle")
    expect(rows(page)).to_contain_text(["long"])
    page.locator("summary").click()
    agent.event("later", b"needle")
    expect(rows(page)).to_have_count(2)
    expect(page.locator("pre", has_text=payload)).to_be_visible()

    with Client(str(agent.options.rpc)) as client:
        client.set_value("site/a+b", value)
        client.set_value("site/short", "hay")
        tab.show("values?q=needle")
        expect(rows(page)).to_contain_text(["site/a+b"])
        page.get_by_role("link", name="Show all").click()
        expect(page.locator("pre")).to_have_text(value)
        with page.expect_response(lambda response: response.status == 304):
            pass
        client.set_value("site/a+b", "changed")
    expect(page.locator("pre")).to_have_text("changed")


def test_the_filter_of_members_matches_no_internal_tag(fleet, tab, tmp_path):
    app = fleet.add("app", extra=[configure(tmp_path, services=[{"name": "api", "port": 80, "tags": ["a"]}])])
    page = tab.show("members")
    expect(rows(page, "app", "api passing")).to_be_visible()
    expect(page.locator(".tag")).to_have_count(0)
    with Client(str(app.options.rpc)) as client:
        (digest,) = [one.tags["svc-record"] for one in client.members() if one.name == "app"]
    for text, number in (("api", 1), (digest, 0), ("own", 1), ("serfmp", 0)):
        page.get_by_label("Filter").fill(text)
        expect(rows(page)).to_have_count(number)


@pytest.mark.timeout(600)
def test_rollouts_are_found_by_node_and_beyond_the_listed_ones(fleet, tab):
    fleet.add("rare")
    fleet.wait_alive()
    assert fleet.run("own", "deploy", "oldest", "-node=rare", "-gate=0").returncode == 0
    for number in range(LISTED_LIMIT):
        assert fleet.run("own", "deploy", f"v{number}", "-node=own", "-gate=0").returncode == 0
    page = tab.show("rollouts")
    listed = page.locator("tr:has(.progress)")
    expect(listed).to_have_count(LISTED_LIMIT)
    expect(page.locator("main")).to_contain_text(f"{LISTED_LIMIT} of {LISTED_LIMIT + 1}")
    for text, release in (("oldest", "oldest"), ("v49 own", "v49"), ("rare", "oldest")):
        page.get_by_label("Filter").fill(text)
        expect(listed.locator("code")).to_have_text([release])


def test_a_healthy_running_deploy_calls_for_no_action(fleet, tab):
    for node in ("web1", "web2"):
        fleet.add(node)
    fleet.wait_alive()
    release = fleet.block("v2", "web2")
    command = fleet.spawn("own", "deploy", "v2", "-node=web.*", "-keep")
    try:
        page = tab.show("rollouts")
        page.get_by_role("link", name="deploy").click()
        expect(rows(page, "web2", "running")).to_be_visible()
        assert page.locator(".advice").count() == 0
    finally:
        release.touch()
        finish(command)


class Unavailable(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(503)

    def log_message(self, *_):
        pass


def test_the_overview_counts_no_warning_as_passing_and_words_its_causes_plainly(fleet, tab, loopback, tmp_path):
    http = loopback.endpoint()
    fleet.add("app", extra=[f"-http-addr={http}", "-registration"])
    victim = fleet.add("victim", tags={"svc.db": "1"})
    with HTTPServer(("127.0.0.1", 0), Unavailable) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            check = {"HTTP": f"http://127.0.0.1:{server.server_port}/", "Interval": "1s"}
            assert send(http, "service/register", {"Name": "web", "Check": check}).status == 200
            check = {"TTL": "1h", "Status": "warning"}
            assert send(http, "service/register", {"Name": "jobs", "Check": check}).status == 200
            page = tab.show()
            expect(page.locator(".tile").nth(1)).to_contain_text("1 of 3 passing")
            victim.kill()
            expect(rows(page, "web", "failing").locator("[data-title=Cause]")).to_have_text(
                re.compile("^HTTP status 503")
            )
            expect(rows(page, "db", "unreachable").locator("[data-title=Cause] a")).to_have_text("victim")
        finally:
            server.shutdown()


def test_a_quiet_overview_asks_the_members_rarely_and_hurries_for_a_new_one(fleet, tab):
    page = tab.show()
    for node in ("second", "third"):
        with page.expect_response(lambda one: one.url.endswith("/overview") and one.json()["pause"] > 5):
            fleet.add(node)
    with page.expect_response(lambda one: one.url.endswith("/overview") and one.json()["pause"] < 2):
        fleet.add("fourth", "untagged")


def test_a_quiet_overview_notices_a_rollout_that_changes_no_service(fleet, tab):
    fleet.add("web1")
    fleet.wait_alive()
    page = tab.show()
    for _ in range(2):
        with page.expect_response(lambda one: one.url.endswith("/overview") and one.json()["pause"] > 5):
            pass
    release = fleet.block("v2")
    command = fleet.spawn("web1", "deploy", "v2", "-node=web1")
    try:
        expect(page.locator("h1")).to_have_text("1 rollout is running")
    finally:
        release.touch()
        finish(command)


def test_a_quiet_overview_notices_a_host_that_a_new_tag_puts_behind_the_desired_release(fleet, tab):
    fleet.add("web1", tags={"role": "web"})
    spare = fleet.add("spare", handlers=[])
    fleet.wait_alive()
    assert fleet.run("web1", "deploy", "v2", "-tag=role=web", "-keep", "-force").returncode == 0
    page = tab.show()
    for _ in range(2):
        with page.expect_response(lambda one: one.url.endswith("/overview") and one.json()["pause"] > 5):
            pass
    run_command(spare, "tags", "-set", "role=web")
    expect(page.locator("h1")).to_have_text("1 host cannot catch up")
