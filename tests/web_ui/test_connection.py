"""The web UI of a lone agent: its token, its loss and return, empty views, and long tables."""

import itertools
import json
import math
import os
import random
import signal

import pytest
from playwright.sync_api import expect

from serfmp.client import Client
from serfmp.discovery.web_ui.timeline import EVENTS_LIMIT
from tests.harness import eventually
from tests.harness.commands import LIMIT_S, run_command
from tests.harness.invented_members import fill

pytestmark = pytest.mark.integration

HIDE = """(value) => Object.defineProperty(document, "hidden", { value, configurable: true })
    .dispatchEvent(new Event("visibilitychange"))"""
"""A headless browser hides no tab by itself."""


def test_a_lost_agent_is_reported_and_regained(open_tab, launch, loopback):
    http = loopback.endpoint()
    agent = launch.serfmp("one", extra=[f"-http-addr={http}"], tags={"life": "first"})
    tab = open_tab(http, tolerated="net::ERR_")
    page = tab.show("members")
    expect(page.locator("#link")).to_contain_text("live")
    agent.kill()
    expect(page.locator("#notice")).to_contain_text("No connection to the agent since")
    expect(page.locator("tbody")).to_contain_text("life=first")
    expect(tab.show().locator("h1")).to_have_text("The current state is unknown")
    expect(tab.show("member?name=one").locator("main")).to_contain_text("The agent is unreachable")
    expect(page.locator("main")).not_to_contain_text("Loading")

    tab.show("members")
    launch.serfmp("two", extra=[f"-http-addr={http}"])
    expect(page.locator("#notice")).to_contain_text("Reconnected")
    expect(page.locator("tbody td:first-child")).to_have_text(["two"])
    assert tab.requests.count(tab.url) == 1


def test_last_known_instances_are_named_in_tabs_from_before_and_during_a_partition(open_tab, launch, loopback):
    http, web = loopback.endpoint(), launch.serfmp("web1", tags={"svc.web": "80"})
    launch.serfmp("balancer", extra=[f"-http-addr={http}"], join=[web])
    before = open_tab(http, tolerated="503").show("members")
    expect(before.locator("tbody")).to_contain_text("web1")
    web.kill()
    expect(before.locator("#notice")).to_contain_text("last known instances of web", timeout=LIMIT_S * 1000)
    during = open_tab(http, tolerated="503").show("members")
    expect(during.locator("#notice")).to_contain_text("last known instances of web")


def test_the_token_is_asked_for_and_is_in_no_address(open_tab, launch, loopback, tmp_path):
    def start(rpc_auth):
        (tmp_path / "agent.json").write_text(json.dumps({"rpc_auth": rpc_auth, "http_addr": str(http)}))
        return launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])

    http, token = loopback.endpoint(), "sésame-€-ouvre"
    agent = start(token)
    tab = open_tab(http, tolerated="Failed to load resource")
    page = tab.show("member?name=one")
    field = page.get_by_label("Token")
    expect(field).to_be_focused()
    assert tab.errors == []
    field.fill("wrong")
    field.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("The token does not match")
    field.fill(token)
    field.press("Enter")
    expect(page.locator("h1")).to_have_text("one alive")
    page.reload()
    expect(page.locator("h1")).to_have_text("one alive")
    assert [text for text in (*tab.requests, page.url, page.content()) if "ouvre" in text] == []
    assert page.context.storage_state() == {"cookies": [], "origins": []}

    agent.kill()
    agent = start("another")
    expect(field).to_be_focused()
    assert page.evaluate("sessionStorage.length") == 0

    def enter(text, reason):
        field.fill(text)
        field.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text(reason)
        expect(page.locator("h1")).to_have_text("This agent requires a token")

    enter(" ", "blank")
    enter("x" * 50_000, "The token does not match")
    agent.kill()
    enter("anything", "The agent is unreachable")


@pytest.fixture
def lone(open_tab, launch, loopback):
    http = loopback.endpoint()
    return launch.serfmp("one", extra=[f"-http-addr={http}"]), open_tab(http)


def test_a_silent_agent_counts_as_lost(lone):
    agent, tab = lone
    tab.page.clock.install()
    page = tab.show()
    expect(page.locator("h1")).to_have_text("All is well")
    agent.pause_tree()
    page.clock.fast_forward(20_000)
    expect(page.locator("#notice")).to_contain_text("No connection")
    agent.resume_tree()
    expect(page.locator("#notice")).to_contain_text("Reconnected")


def test_a_hidden_tab_disconnects_and_catches_up(lone):
    agent, tab = lone
    page = tab.show("timeline")
    expect(page.locator("#link")).to_contain_text("live")
    with page.expect_event("requestfailed", lambda request: request.url.endswith("/events")):
        page.evaluate(HIDE, True)
    agent.event("meanwhile")
    page.evaluate(HIDE, False)
    expect(page.locator("tbody")).to_contain_text("meanwhile")
    expect(page.locator("#notice")).to_be_empty()


def test_a_connection_that_is_lost_in_a_hidden_tab_is_dated_from_the_last_contact(open_tab, launch, loopback):
    http = loopback.endpoint()
    agent, tab = launch.serfmp("one", extra=[f"-http-addr={http}"]), open_tab(http, tolerated="net::ERR_")
    tab.page.clock.set_fixed_time("2030-12-31T12:00:00")
    page = tab.show("timeline")
    expect(page.locator("#link")).to_contain_text("live")
    page.evaluate(HIDE, True)
    agent.kill()
    page.clock.set_fixed_time("2031-01-02T12:00:00")
    page.evaluate(HIDE, False)
    expect(page.locator("#notice")).to_contain_text("No connection to the agent since Dec 31, 2030")


def test_user_events_displace_no_change_and_a_crash_is_not_taken_for_calm(open_tab, launch, loopback):
    http = loopback.endpoint()
    agent, tab = launch.serfmp("one", extra=[f"-http-addr={http}"]), open_tab(http, tolerated="net::ERR_")
    page = tab.show("timeline")
    expect(page.locator("#link")).to_contain_text("live")
    agent.set_tags({"version": "2"})
    expect(page.locator("tbody")).to_contain_text("Member one version=2")
    with Client(str(agent.options.rpc)) as client:
        for number in range(520):
            client.event("tick", b"number %d" % number, coalesce=False)
    expect(page.locator("tbody tr").first).to_contain_text("tick number 519")
    expect(page.locator(".pager")).to_contain_text(f"of {EVENTS_LIMIT + 1}")
    page.get_by_label("Filter").fill("member changed")
    expect(page.locator("tbody tr")).to_contain_text(["version=2"])
    os.kill(*agent.pids_by_role()["discovery"], signal.SIGKILL)
    # The new timeline may begin with the last events, if the killed process had not acknowledged them.
    expect(page.locator(".empty")).to_be_visible()
    expect(page.locator("main")).to_contain_text("Earlier ones are unknown")


def test_see_all_lists_the_instances_and_back_returns_to_the_same_place(lone):
    agent, tab = lone
    agent.set_tags({f"svc.s{number}": "80:down" for number in range(20)} | {"svc.up": "80"})
    tab.page.set_viewport_size({"width": 390, "height": 400})
    page = tab.show()
    page.get_by_role("link", name="See all 20").click()
    expect(page.locator("h1")).to_have_text("Instances 20")
    expect(page.locator("tbody tr").last).to_contain_text("its tag was set manually")
    link = page.get_by_role("link", name="s9", exact=True)
    link.scroll_into_view_if_needed()
    position = page.evaluate("scrollY")
    link.click()
    expect(page.locator("h1")).to_have_text("s9")
    page.go_back()
    assert position > 400
    eventually(lambda: page.evaluate("scrollY") == position, LIMIT_S, "the earlier scroll position")


def test_empty_views_say_what_to_do(lone):
    _, tab = lone
    advice = {"": "serfmp join", "services": "-service=", "map": "two live members"}
    for view, text in (advice | {"rollouts": "-orchestration", "values": "-orchestration"}).items():
        expect(tab.show(view).locator(".empty")).to_contain_text(text)


def test_a_long_table_has_pages(lone):
    agent, tab = lone
    page = tab.show()
    expect(page.locator("h1")).to_have_text("All is well")
    fill(agent, 121)
    page.get_by_role("link", name="See all 120").click()
    expect(page.locator("tbody tr")).to_have_count(50)
    for shown in ("51 to 100 of 120", "101 to 120 of 120"):
        page.get_by_role("link", name="Next").click()
        expect(page.locator(".pager")).to_contain_text(shown)
    expect(page.locator("tbody tr").last).to_contain_text("crowd-00119")
    page.get_by_label("Filter").fill("crowd-000")
    expect(page.locator(".pager")).to_contain_text("1 to 50 of 100")


def test_the_projection_keeps_the_distances_within_a_plane(lone):
    page, rng = lone[1].show(), random.Random(1)
    for dimensions in (0, 1, 2, 2, 2):
        origin, *axes = ([rng.gauss(0, 0.01) for _ in range(8)] for _ in range(dimensions + 1))
        weights = [[rng.random() for _ in axes] for _ in range(12)]
        vectors = [
            [origin[i] + sum(w * a[i] for w, a in zip(ws, axes, strict=True)) for i in range(8)] for ws in weights
        ]
        places = page.evaluate("async (all) => (await import('./static/projection.js')).project(all)", vectors)
        flat, true = (list(itertools.starmap(math.dist, itertools.combinations(all_, 2))) for all_ in (places, vectors))
        assert flat == pytest.approx(true, abs=1e-9)


def test_an_agent_that_has_not_joined_does_not_say_that_all_is_well(open_tab, launch, loopback):
    http, seed = loopback.endpoint(), loopback.endpoint()
    agent = launch.serfmp("one", extra=[f"-http-addr={http}", f"-retry-join={seed}", "-retry-interval=1s"])
    tab = open_tab(http, tolerated="status of 503")
    page = tab.show("services")
    expect(page.locator("#notice")).to_contain_text("has not joined its cluster")
    expect(page.locator(".empty")).to_have_text("No known services")
    expect(tab.show().locator("h1")).to_have_text("The cluster state is unknown")
    for words in ((), ("web",)):
        done = run_command(agent, "services", *words)
        assert (done.returncode, done.stdout, "has not joined" in done.stderr) == (1, "", True)
        assert "No member offers" not in done.stderr

    other = launch.serfmp("two", bind=seed, tags={"svc.web": "80"})
    expect(page.locator("h1")).to_have_text("All is well")
    expect(page.locator("#notice")).to_be_empty()
    other.pause_tree()
    expect(page.locator("h1")).to_have_text("Cannot confirm a passing instance of web")
    expect(page.locator("#notice")).to_contain_text("last known instances of web")
    for command, code in (("services", 0), ("doctor", 1)):
        done = run_command(agent, command)
        assert done.returncode == code
        assert "last known instances of web" in (done.stderr or done.stdout).splitlines()[0]
    other.resume_tree()
