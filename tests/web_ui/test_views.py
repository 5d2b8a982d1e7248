"""Each view, in a live cluster with an agent of Serf."""

import json
import re
import shlex
from datetime import UTC, datetime
from pathlib import Path

import pytest
from playwright.sync_api import expect

from serfmp.client import Client
from serfmp.system.user import user_at_host
from tests.harness.commands import run_command
from tests.harness.consul import send
from tests.harness.rollouts import Fleet, finish

pytestmark = [pytest.mark.integration, pytest.mark.interop]

LEGIBILITY = Path(__file__).with_name("legibility.js").read_text()
HOSTILE = "<img src=x onerror=alert(1)>&\"'#?%"


@pytest.fixture
def fleet(browser, launch, tmp_path):
    return Fleet(launch, tmp_path / "fleet")


@pytest.fixture
def tab(fleet, loopback, open_tab, tmp_path):
    """Start web1, which serves the web UI and checks the service `web`, and old, an agent of Serf."""
    output, http = tmp_path / "output", loopback.endpoint()
    output.write_text("ready for requests")
    check = {"run": f"cat {output}; grep -q ready {output}", "every": 0.2, "fall": 1, "rise": 1, "hold": 0}
    (tmp_path / "web.json").write_text(json.dumps({"services": [{"name": "web", "port": 80, "check": check}]}))
    flags = [f"-http-addr={http}", f"-config-file={tmp_path}/web.json"]
    fleet.add("web1", extra=flags, tags={"role": "web", "zone": "east"})
    fleet.add("old", "serf", tags={"role": "db", "zone": "west", "svc.db": "5432"})
    return open_tab(http)


def row(page, *texts):
    rows = page.locator("tbody tr")
    for text in texts:
        rows = rows.filter(has_text=text)
    return rows.first


def names(page):
    return page.locator("tbody td:first-child")


def assert_legible(page):
    """Check the view in light on a desktop, and in dark on a small phone."""
    backgrounds = set()
    for scheme, width in (("dark", 320), ("light", 1280)):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 720})
        assert page.evaluate(LEGIBILITY) == []
        backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
    assert len(backgrounds) == 2


def test_failures_come_first_and_are_explained(fleet, tab, tmp_path):
    fleet.add("witness", "serf")  # an agent that has lost all other members keeps their instances
    page = tab.show()
    expect(page.locator("h1")).to_have_text("All is well")
    expect(page.locator(".tile").nth(1)).to_contain_text("2 of 2 passing")
    assert_legible(page)

    (tmp_path / "output").write_text("the disk is full")
    fleet.agents["old"].kill()
    expect(page.locator("h1")).to_have_text("db and web have no passing instance")
    expect(page.locator(".verdict p")).to_have_text("1 member has failed, 1 service instance is failing")
    expect(page.locator("h2").first).to_have_text("Failed members")
    expect(row(page, "db", "old", "unreachable")).to_be_visible()
    assert_legible(page)

    page.get_by_role("link", name="old").first.click()
    expect(page.locator("h1")).to_have_text("old failed")
    expect(page.locator("[data-key='What web1 has observed']")).to_contain_text("probe")
    assert_legible(page)

    page.get_by_role("link", name="Services").click()
    expect(row(page, "db", "1 unreachable")).to_be_visible()
    assert_legible(page)
    row(page, "web", "1 failing").get_by_role("link").click()
    expect(page.locator("h1")).to_have_text("web")
    expect(row(page, "failing", "the disk is full")).to_be_visible()
    assert_legible(page)

    fleet.agents["web1"].event("backup", b"of <b>db</b>")
    page.get_by_role("link", name="Timeline").click()
    expect(page.locator("tbody tr").first).to_contain_text("User event backup of <b>db</b>")
    page.reload()
    for texts in (("joined", "old"), ("failed", "old"), ("failing", "web on web1")):
        expect(row(page, *texts)).to_be_visible()
    assert_legible(page)
    page.get_by_label("Filter").fill("user event")
    expect(page.locator("tbody tr")).to_have_text([re.compile("backup")])
    page.get_by_label("Filter").fill("")
    page.get_by_label("Kind").select_option("failed")
    expect(page.locator("tbody tr")).to_have_text([re.compile("Member old")])


def test_members_are_filtered_and_sorted_by_keyboard_and_in_the_address(fleet, tab):
    fleet.add("web10", "serf", tags={"role": "web"})
    fleet.add("web2", "serf", tags={"role": "web"})
    page = tab.show("members")
    expect(names(page)).to_have_text(["old", "web1", "web2", "web10"])
    expect(row(page, "old")).to_contain_text(re.compile(rf"{fleet.agents['old'].bind}role=db.*db passing[\d.,]+ ms"))
    assert_legible(page)

    page.keyboard.press("/")
    page.keyboard.type("role=web")
    expect(names(page)).to_have_text(["web1", "web2", "web10"])
    for key in ("Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(names(page)).to_have_text(["web10", "web2", "web1"])
    assert page.url == f"{tab.url}#/members?q=role%3Dweb&sort=-name"
    page.reload()
    expect(names(page)).to_have_text(["web10", "web2", "web1"])
    expect(page.get_by_label("Filter")).to_have_value("role=web")

    # The focus stays on its row, also when that moves.
    tab.show("members?sort=-state")
    page.get_by_role("link", name="web2").focus()
    fleet.agents["web2"].leave()
    expect(page.locator("tbody tr").first).to_contain_text("web2left")
    expect(page.get_by_role("link", name="web2")).to_be_focused()

    tab.show("members?q=role%3Ddb")
    expect(names(page)).to_have_text(["old"])
    fleet.agents["web10"].set_tags({"role": "DB"})
    expect(names(page)).to_have_text(["old", "web10"])

    tab.show("members?q=nobody&page=x&sort=%")
    page.get_by_role("link", name="Clear the filter").click()
    expect(names(page)).to_have_count(4)


def test_the_map_has_a_scale_and_marks_by_a_tag(tab):
    page = tab.show("map?tag=zone")
    expect(page.locator(".legend li")).to_have_text(["zone=east (1)", "zone=west (1)", "this agent"])
    expect(page.locator("svg.map > text")).to_have_text(re.compile(r"[\d.]+ ms"))
    assert len({mark.get_attribute("d") for mark in page.locator("a .mark").all()}) == 2
    assert_legible(page)
    page.get_by_label("Mark by tag").select_option("role")
    expect(page.locator(".legend li").first).to_have_text("role=db (1)")
    page.get_by_role("link", name="old, role=db").press("Enter")
    expect(page.locator("h1")).to_have_text("old alive")


def test_a_rollout_is_followed_until_it_stops(fleet, tab):
    for node in ("web2", "web3"):
        fleet.add(node, tags={"role": "web"})
    fleet.wait_alive()
    page = tab.show("rollouts")
    expect(page.locator(".empty")).to_contain_text("No rollouts yet")
    release = fleet.directory / "release"
    fleet.hook(
        "v2", f"[ $SERF_SELF_NAME = web1 ] || {{ until [ -e {release} ]; do sleep 0.05; done; echo no; exit 7; }}"
    )
    command = fleet.spawn("web1", "deploy", "v2", "-tag=role=web")
    try:
        expect(row(page, "deploy v2", "1 running", "1 ok")).to_be_visible()
        assert_legible(page)
        page.get_by_role("link", name="deploy").click()
        expect(row(page, "web1", "ok", "runs v2")).to_be_visible()
        expect(row(page, "web2", "running")).to_be_visible()
    finally:
        release.touch()
        finish(command)
    expect(row(page, "web2", "failed").locator("[data-title='Exit code']")).to_have_text("7")
    expect(page.locator(".advice")).to_contain_text("serfmp rollout -resume")
    assert_legible(page)
    identifier = page.url.rpartition("=")[2]
    expect(tab.show().locator("h1")).to_contain_text("1 rollout has stopped")
    fleet.run("web1", "-abort", identifier)
    expect(page.locator("h1")).to_contain_text("1 rollout ended with failures")
    assert fleet.run("web1", "deploy", "v1", "-tag=role=web").returncode == 0
    expect(page.locator("h1")).to_have_text("All is well")


def test_a_rollout_whose_nodes_are_all_down_keeps_its_page(fleet, tab):
    fleet.add("web2")
    fleet.wait_alive()
    fleet.block("v2")
    command = fleet.spawn("web1", "deploy", "v2", "-node=web2", "-restart")
    page = tab.show("rollouts")
    page.get_by_role("link", name="deploy").click()
    expect(row(page, "web2", "running")).to_be_visible()
    fleet.agents["web2"].kill()
    expect(page.locator("h1")).to_have_text("Rollout deploy unknown")
    expect(row(page, "web2", "unknown")).to_be_visible()
    fleet.restart("web2")
    assert finish(command).returncode == 0
    expect(page.locator("h1")).to_have_text("Rollout deploy ok")


def test_a_host_that_lacks_the_kept_release_is_shown_with_the_reason(fleet, tab):
    assert fleet.run("web1", "deploy", "v2", "-tag=role=web", "-keep", "-force").returncode == 0
    fleet.add("web2", tags={"role": "web"}, handlers=[])
    page = tab.show("rollouts")
    expect(row(page, "deploy v2", "1 of 2 hosts")).to_be_visible()
    expect(row(page, "web2", "deploy v2", "unable", "has no handler")).to_be_visible()
    expect(row(page, "web1", "ok", "deploy v2")).to_be_visible()
    assert_legible(page)
    expect(tab.show().locator("h1")).to_have_text("1 host cannot catch up")


def test_the_previous_release_and_the_rollback_of_an_unfinished_deploy_are_shown(fleet, tab):
    fleet.hook("v3", "exit 1")
    codes = [
        fleet.run("web1", "deploy", one, "-tag=role=web", "-keep", "-force").returncode for one in ("v1", "v2", "v3")
    ]
    assert codes == [0, 0, 1]
    page = tab.show("rollouts")
    expect(row(page, "deploy v2", "v1", "0 of 1 host")).to_be_visible()
    row(page, "deploy v3", "stopped").get_by_role("link", name="deploy").click()
    expect(page.locator(".advice")).to_contain_text(re.compile("serfmp rollout deploy v2 -rollback.*Continue"))
    assert fleet.run("web1", "deploy", "v2", "-rollback", "-force").returncode == 0
    expect(row(tab.show("rollouts"), "deploy v2 rollback", "ok")).to_be_visible()


def test_hostile_names_stay_text(fleet, tab, launch, tmp_path):
    web1 = fleet.agents["web1"]
    tags = {"<b>": HOSTILE, "__proto__": "x" * 200, "turn": "a\u202eb", "svc.db": "1"}
    for number, node in enumerate((HOSTILE, "__proto__")):
        launch.serf(node, join=[web1], tags=tags, directory=tmp_path / f"hostile-{number}")
    (tmp_path / "output").write_text(f"ready {HOSTILE}")
    web1.event(f"event {HOSTILE}")
    assert run_command(web1, "value", "set", "app/color", "<b>blue</b>").returncode == 0
    assert fleet.run("web1", "deploy", HOSTILE, "-node=web1", "-gate=0").returncode == 0

    for view, *texts in (
        ("members", f"<b>={HOSTILE}", "__proto__=xxx", r"turn=a\u202eb"),
        ("member?name=__proto__", "__proto__ alive"),
        ("services", f"ready {HOSTILE}"),
        ("service?name=db", HOSTILE),
        ("map?tag=%3Cb%3E", f"<b>={HOSTILE} (2)"),
        ("timeline", f"Member {HOSTILE}", f"User event event {HOSTILE}"),
        ("rollouts", f"deploy {HOSTILE}"),
        ("values", "app/color<b>blue</b>", f"web1{user_at_host()}11 bytes"),
        ("member?name=%3Cb%3E", "<b>Member not found"),
        ("rollout?id=../%3Cb%3E", "Rollout not found"),
        ("constructor", "Page not found"),
    ):
        page = tab.show(view)
        for text in texts:
            expect(page.locator("main")).to_contain_text(text)
        assert page.locator("main img, main b").count() == 0
        assert_legible(page)
    tab.show("members").get_by_role("link", name=HOSTILE).click()
    expect(tab.page.locator("h1")).to_have_text(f"{HOSTILE} alive")


def test_a_carriage_return_is_escaped_only_inside_a_line(fleet, tab, tmp_path):
    (tmp_path / "output").write_bytes(b"ready\r\nsecond\rline\r\n")
    expect(tab.show("services").locator("pre", has_text="second").first).to_have_text(r"ready second\u000dline")


def test_a_short_value_is_shown_with_the_time_of_its_version(fleet, tab):
    with Client(str(fleet.agents["web1"].options.rpc)) as client:
        version = client.set_value("shown/short", "a\u202eb " + "x" * 120).version
        client.set_value("shown/long", "y" * 300 + "needle")
        client.set_value("shown/empty", "")
    page = tab.show("values?q=shown/")
    moment = datetime.fromtimestamp(version // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    time = row(page, "shown/short", r"a\u202eb xxx").locator("time")
    expect(time).to_have_attribute("datetime", re.compile(f"^{moment}"))
    expect(row(page, "shown/long", "yyy…", "306 bytes")).to_be_visible()
    expect(row(page, "shown/empty").locator(".faint")).to_have_text("empty")
    assert_legible(page)
    page.get_by_label("Filter").fill("needle")
    expect(names(page)).to_have_text(["shown/long"])


def test_instances_of_one_service_on_one_node_are_told_apart_and_their_text_stays_text(fleet, tab, tmp_path):
    id = HOSTILE.replace(" ", "/")
    failing = {"run": "exit 7", "every": 0.2, "fall": 1}
    services = [
        {"name": "api", "id": id, "port": 1, "tags": [HOSTILE, "x" * 200], "meta": {"__proto__": "<b>"}},
        {"name": "api", "id": "second", "port": 2, "check": failing},
        {"name": "api", "id": "third", "port": 3, "address": "host.example"},
    ]
    (tmp_path / "api.json").write_text(json.dumps({"services": services}))
    page = tab.show("service?name=API")
    fleet.add("many", extra=[f"-config-file={tmp_path}/api.json"])
    expect(page.locator("tbody tr")).to_have_count(3)
    expect(row(page, id, HOSTILE, "__proto__=<b>", "passing")).to_be_visible()
    expect(row(page, "second", "failing", "status 7")).to_be_visible()
    expect(row(page, "third", "host.example:3")).not_to_contain_text("status 7")
    for view, text in (
        ("service?name=api", id),
        ("member?name=many", id),
        ("members", "2 × api passing"),
        ("", "second"),
    ):
        expect(tab.show(view).locator("main")).to_contain_text(text)
        assert (page.locator("main img, td b").count(), "svc-record" in page.content()) == (0, False)
        assert_legible(page)


def test_the_warning_of_a_registered_instance_is_no_outage_and_no_verdict_that_all_is_well(fleet, tab, loopback):
    http, page = loopback.endpoint(), tab.show()
    fleet.add("app", extra=[f"-http-addr={http}", "-registration"])
    check = {"Name": "queue", "TTL": "1h", "Status": "warning", "Notes": HOSTILE}
    assert send(http, "service/register", {"Name": "Jobs", "ID": "jobs:1", "Check": check}).status == 200
    expect(page.locator("h1")).to_have_text("1 service instance has a warning")
    expect(row(page, "jobs:1", "app", f"queue warning: {HOSTILE}")).to_be_visible()
    assert_legible(page)
    assert send(http, "service/deregister/jobs:1").status == 200
    expect(page.locator("h1")).to_have_text("All is well")
    expect(row(page, "removed", "jobs jobs:1 on app")).to_be_visible()


def test_a_handler_that_fails_and_has_lost_an_event_says_how_to_repeat_it(fleet, tab, tmp_path):
    settings = tmp_path / "purge.toml"
    settings.write_text(
        'event_handlers = [{name = "purge", on = ["user"], run = "read s; sleep $s", queue = {limit = 2}}]'
    )
    agent = fleet.add("web2", extra=[f"-config-file={settings}"])
    agent.event("fails", b"x")
    page = tab.show()
    expect(row(page, "purge", "failing")).to_be_visible()
    for name in ("blocks", *["it's lost"] * 3):
        agent.event(name, b"600")
    lost = row(page, "purge", "failing")
    expect(lost).to_contain_text("clears 10 minutes after")
    assert shlex.split(lost.locator("code").inner_text()) == ["serfmp", "handlers", "run", "purge", "user:it's lost"]
    page.set_viewport_size({"width": 375, "height": 720})
    assert page.evaluate(LEGIBILITY) == []


def test_a_failing_handler_is_on_the_overview_and_on_the_page_of_its_member(fleet, tab):
    page = tab.show()
    expect(page.locator(".verdict")).to_contain_text("All is wellNo member has failed")
    expect(page.locator(".verdict")).to_contain_text("The handlers of 1 member are unknown.")
    agent = fleet.add("web2", handlers=["user=exit 3 # hunter2", "query:load=uptime"])
    agent.event(HOSTILE)
    expect(page.locator("h1")).to_have_text("1 handler needs attention")
    for view in ("overview", "member"):
        expect(row(page, "#1 on user", "failing")).to_contain_text(f"user:{HOSTILE}: exit status 3")
        assert_legible(page)
        page.set_viewport_size({"width": 375, "height": 720})
        assert (page.evaluate(LEGIBILITY), "hunter2" in page.content()) == ([], False)
        if view == "overview":
            row(page, "#1 on user").get_by_role("link", name="web2").click()
            expect(page.locator("main")).to_contain_text("1 of 2 handlers ok.")
    assert run_command(agent, "handlers", "clear", "#1 on user").returncode == 0
    expect(page.locator("main")).to_contain_text("2 of 2 handlers ok.")
    expect(tab.show().locator("h1")).to_have_text("All is well")
