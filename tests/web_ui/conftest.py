"""A browser for each module, and tabs whose console must stay free of errors."""

import os

import pytest
from playwright.sync_api import expect

from tests.harness.browser import DEADLINE_MS, PROGRAM, Tab, start_browser
from tests.harness.programs import require
from tests.harness.rollouts import Fleet


@pytest.fixture(scope="module")
def browser():
    if os.environ.get("CI") != "true":
        require(PROGRAM)
    expect.set_options(timeout=DEADLINE_MS)
    with start_browser() as started:
        yield started


@pytest.fixture
def open_tab(browser, launch):
    """Provide a function that opens a tab. Only errors with `tolerated` may occur; tabs close before agents."""
    tabs = []

    def open_one(address, tolerated=None, **options):
        tabs.append((Tab(browser, address, **options), tolerated))
        return tabs[-1][0]

    yield open_one
    for tab, _ in tabs:
        tab.close()
    for tab, tolerated in tabs:
        assert [error for error in tab.errors if not (tolerated and tolerated in error)] == []
        assert [url for url in tab.requests if not url.startswith(tab.url)] == []


@pytest.fixture
def fleet(browser, launch, tmp_path):
    return Fleet(launch, tmp_path / "fleet")


@pytest.fixture
def tab(fleet, loopback, open_tab):
    http = loopback.endpoint()
    fleet.add("own", extra=[f"-http-addr={http}"])
    return open_tab(http, tolerated="net::ERR_")
