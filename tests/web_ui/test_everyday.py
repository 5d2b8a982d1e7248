"""What an operator looks for after an ordinary change is in the right place, and can be read."""

import io
import tarfile

import pytest
from playwright.sync_api import expect

from serfmp.client import Client
from tests.harness.commands import run_command
from tests.web_ui.test_completeness import configure, rows
from tests.web_ui.test_views import assert_legible

pytestmark = pytest.mark.integration


def test_a_coalesced_event_precedes_its_effect_and_a_burst_says_so(fleet, tab):
    page = tab.show("timeline")
    expect(page.locator("h1")).to_have_text("Timeline")
    with Client(str(fleet.agents["own"].options.rpc)) as client:
        client.event("single")
        for _ in range(3):
            client.event("reload")
        client.tags({"cfg": "2"})
    for show in (lambda: None, page.reload):  # live, and from a snapshot
        show()
        expect(rows(page)).to_contain_text(["cfg=2", "reload (3 events merged", "single"])
        expect(rows(page, "merged")).to_have_count(1)
        times = [rows(page, text).locator("time").get_attribute("datetime") for text in ("reload", "cfg=2")]
        assert times == sorted(times)
    assert_legible(page)


def test_a_broken_service_passes_again_when_its_killed_agent_returns(fleet, tab):
    app, page = fleet.add("app", tags={"svc.web": "80"}), tab.show("timeline?q=app")
    expect(rows(page, "joined")).to_be_visible()
    app.set_tags({"svc.web": "80:down"})
    expect(rows(page).first).to_contain_text("failing")
    app.kill()
    expect(rows(page).first).to_contain_text("failed")
    fleet.add("app", "untagged", tags={"svc.web": "80"}, bind=app.bind)
    expect(rows(page, "Service web").first).to_contain_text("passing")


def test_a_drain_shows_as_a_state_whose_reason_is_found_and_ids_stay_whole(fleet, tab, tmp_path):
    services = [{"name": "web", "id": id, "port": 80, "tags": ["v1"]} for id in ("web", "web-blue")]
    agent = fleet.add("a" * 76, tags={"role": "app"}, extra=[configure(tmp_path, services=services)])
    fleet.add("other", "untagged", tags={"svc.web": "80", "drain": "never"})
    assert run_command(agent, "drain", "-reason=replacing the kernel").returncode == 0
    page = tab.show("members")
    expect(rows(page, "draining").locator(".tag")).to_have_text(["role=app"])
    expect(rows(page, "other").locator(".tag")).to_have_text(["drain=never"])
    fleet.agents["other"].set_tags({"drain": "1"})
    expect(tab.show("map").get_by_label("Mark by tag").locator("option")).to_have_text(["role"])
    for view in ("service?name=web&q=kernel", "instances?q=kernel"):
        expect(rows(tab.show(view))).to_contain_text(["replacing the kernel"] * 2)
        expect(rows(page)).to_have_count(2)
    for view in ("service?name=web", "instances", ""):
        expect(rows(tab.show(view), "web-blue", "kernel")).to_be_visible()
        assert_legible(page)
        line = page.locator("[data-title=State] .state").first.bounding_box()["height"]
        ids = page.locator("[data-title=ID] .tag, [data-title=Service] a").all()
        assert max(one.bounding_box()["height"] for one in ids) < 1.5 * line


@pytest.mark.parametrize("kind", ["tagged", "untagged"])
def test_a_missing_service_is_on_the_pages_to_which_the_overview_links(fleet, loopback, open_tab, tmp_path, kind):
    http = loopback.endpoint()
    fleet.add("own", kind, extra=[f"-http-addr={http}"], tags={"svc.web": "80"})
    fleet.add("app", extra=[configure(tmp_path, registration=True, expected_services=["api"])])
    tab = open_tab(http)
    page, card = tab.page, tab.page.locator("[data-key='Missing services']")
    for name in ("app", "api"):
        tab.show()
        card.get_by_role("link", name=name, exact=True).click()
        expect(page.locator("h1")).to_contain_text(name)
        expect(page.locator("h1")).not_to_contain_text("missing")
        expect(card).to_contain_text("not running there")
        assert_legible(page)
    expect(tab.show("services").locator("h1")).to_contain_text("Services")
    expect(card).to_contain_text("app")
    assert_legible(page)
    expect(tab.show("member?name=own").locator("h1")).to_contain_text("own")
    expect(card).to_have_count(0)


def test_an_archive_is_binary_many_lines_are_cut_and_latin_1_is_readable(fleet, tab):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("app.conf"))
    values = {"archive": archive.getvalue()[:1024], "breaks": "\n" * 250, "menu": "café".encode("latin-1")}
    with Client(str(fleet.agents["own"].options.rpc)) as client:
        for key, value in {**values, "long": ("x " * 200 + "crème").encode("latin-1"), "key": b"\xff\xfe\x01"}.items():
            client.set_value(key, value)
    page = tab.show("values")
    expect(rows(page, "menu")).to_contain_text("café Latin-1")
    assert rows(page, "breaks").bounding_box()["height"] < 200
    assert_legible(page)
    page.get_by_label("Filter").fill("binary")
    expect(rows(page)).to_contain_text(["archive", "key"])
    expect(rows(page)).to_have_count(2)
    rows(page, "archive").get_by_role("link", name="Details").click()
    expect(page.locator("main")).to_contain_text("serfmp value get archive")
    rows(tab.show("values?q=crème"), "long").get_by_role("link", name="Show all").click()
    expect(page.locator("pre")).to_contain_text("x crème")


def test_a_broken_canary_runs_another_release_which_failed(fleet, tab):
    fleet.hook("v2", "exit 1")
    assert fleet.run("own", "deploy", "v1", "-keep", "-force").returncode == 0
    assert fleet.run("own", "deploy", "v2", "-force").returncode == 1
    for view in ("rollouts", ""):
        card = tab.show(view).locator("[data-key='Hosts missing a desired release']")
        expect(card).to_contain_text("runs another release, v2, which failed")
        expect(card.locator(".state.bad")).to_have_text("failed")
        assert_legible(tab.page)
