"""How soon the web UI shows a kill and a large cluster.

Headless Chromium runs on the agent's host. A first view lasts from navigating with an empty cache to the frame that
shows the number of members. The members are invented, and an update changes one of 1,000 service instances.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable
from typing import Final

from playwright.sync_api import Browser, Page

from scripts.bench.bench import OURS, SERF, Bench
from scripts.bench.discovery import start_agent
from scripts.bench.table import Table
from tests.harness import eventually
from tests.harness.browser import PROGRAM, Tab, start_browser
from tests.harness.cluster import wait_alive
from tests.harness.discovery import DEADLINE_S, own_network
from tests.harness.web_farm import answer_pings

SHOWN_AT: Final = """([selector, text]) => new Promise((resolve) => {
  const look = () => document.querySelector(selector)?.textContent.includes(text)
    ? requestAnimationFrame(() => setTimeout(() => resolve([performance.now(), Date.now()])))
    : setTimeout(look, 20);
  look();
  setTimeout(() => resolve(null), 60000);
})"""
"""Gives the milliseconds since the navigation and since the epoch, after a frame that shows a text."""


def measure(bench: Bench) -> None:
    """Follow a small cluster, and then a large one of invented members."""
    bench.require(PROGRAM, "ip")
    bench.require_root()
    table = bench.table(OURS)
    with own_network(), answer_pings(), start_browser() as browser:
        _measure_kills(bench, table, browser)
        _measure_large_cluster(bench, table, browser)


def _measure_kills(bench: Bench, table: Table, browser: Browser) -> None:
    at = "127.0.0.1:8500"
    agent = bench.start(OURS, "page", extra=[f"-http-addr={at}"])
    victims = [bench.start(SERF, f"serf-{number}", join=[agent]) for number in range(bench.choose(3, short=1))]
    wait_alive([agent, *victims])
    with contextlib.closing(Tab(browser, at)) as tab:
        page = tab.show("members?state=failed")
        page.wait_for_selector("h1")
        for victim in victims:
            bench.log(f"{victim.node} is killed")
            page.evaluate(f"(sought) => {{ window.shown = ({SHOWN_AT})(sought); }}", ["tbody", victim.node])
            victim.kill()
            eventually(lambda node=victim.node: agent.statuses()[node] == "failed", DEADLINE_S, "RPC", interval_s=0.005)  # type: ignore[misc]
            known_at = time.time()
            delay = page.evaluate("window.shown")[1] - 1000 * known_at
            table.add("from a failed member in RPC to the page, ms", OURS, delay, at_most=1000)
    agent.close()


def _measure_large_cluster(bench: Bench, table: Table, browser: Browser) -> None:
    members, rounds = bench.choose((10_000, 3), short=(100, 1))
    bench.log(f"{members:,} members")
    agent, server = start_agent(bench, members, {"many": members // 10})
    changes = itertools.cycle((False, True))

    def change() -> bool:
        server.change(is_up := next(changes))
        return is_up

    for view in ("", "members") * rounds:
        with contextlib.closing(Tab(browser, server.http)) as tab:
            shown = tab.show(view).evaluate(SHOWN_AT, ["main", f"{members + 1:,}"])
            table.add(f"first view with {members:,} members: {view or 'overview'}, ms", OURS, shown[0], at_most=1000)

    # Each view shows the instance that changes, so that the end of an update can be seen.
    for title, view, selector, text in (
        ("overview", "", "h1", "failing"),
        ("members", "members", "tbody", "failing"),
        ("members, filtered and sorted", "members?q=role%3Dweb&sort=address", "tbody", "failing"),
    ):
        with contextlib.closing(Tab(browser, server.http)) as tab:
            page = tab.show(view)
            page.wait_for_selector("h1")
            for _ in range(2 * rounds):
                table.add(
                    f"scripting for an update: {title}, ms",
                    OURS,
                    _time_update(page, change, selector, text),
                    at_most=50,
                )
    agent.close()


def _time_update(page: Page, change: Callable[[], bool], selector: str, text: str) -> float:
    """Return the milliseconds in scripts from a change until the page shows it."""
    session = page.context.new_cdp_session(page)
    session.send("Performance.enable")

    def seconds() -> float:
        metrics = session.send("Performance.getMetrics")["metrics"]
        return next(float(metric["value"]) for metric in metrics if metric["name"] == "ScriptDuration")

    before = seconds()
    page.locator(selector).first.filter(has_text=text).wait_for(state="detached" if change() else "attached")
    return 1000 * (seconds() - before)
