"""The manual builds into a site that can be read and searched without a network."""

import re
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.harness.programs import require
from tests.manual.pages import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.release]

SEARCHES = {"rollback": "rollouts", "query -summary": "query-outcomes", "wireguard": "wireguard", "back up": "backup"}
"""Search terms, each with a page that must be among the first three results."""


@pytest.mark.timeout(900)
def test_the_site_has_no_dead_link_and_its_search_works_offline(browser):
    require("npm")
    index = Path(subprocess.check_output([ROOT / "scripts/build-manual"], text=True).splitlines()[-1])
    for path in set(index.parent.rglob("*.html")) - {index.with_name("404.html")}:
        for link in set(re.findall(r'<\w+ [^>]*?(?:href|src)="([^":#?]+)["#]', path.read_text())):
            assert (path.parent / link).exists(), f"{path} links to {link}"
    page, requests = browser.new_page(), []
    page.on("request", lambda request: requests.append(request.url))
    for words, name in SEARCHES.items():
        page.goto(index.as_uri(), wait_until="networkidle")
        page.get_by_role("button", name="Search").first.click()
        page.get_by_role("combobox", name="Search").fill(words)
        page.locator(f'[role=listbox] > :nth-child(-n+3) a[href*="/{name}.html"]').first.click()
        expect(page).to_have_url(re.compile(f"/{name}.html"))
    page.get_by_role("link", name="Internals", exact=True).first.click()
    page.get_by_role("link", name="Next: Architecture").click()
    expect(page.locator("div.mermaid").first).to_be_visible()
    assert [url for url in requests if url.startswith("http")] == []
