"""Drives the Chromium on PATH with Playwright, which downloads no browser of its own."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from playwright.sync_api import Browser, ConsoleMessage, Page, sync_playwright

from tests.harness.programs import find

PROGRAM: Final = "chromium"
DEADLINE_MS: Final = 60_000

_OFFLINE: Final = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--disable-gpu",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
)


@contextlib.contextmanager
def start_browser() -> Iterator[Browser]:
    """Run a browser that reaches only loopback. Inside the block, this thread cannot run an asyncio loop."""
    path = find(PROGRAM)
    if path is None:
        raise FileNotFoundError(f"{PROGRAM} is not on PATH (Debian: apt-get install {PROGRAM})")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=_OFFLINE)
        with contextlib.closing(browser):
            yield browser


class Tab:
    """A page in a profile of its own, with its errors and requests. For `options`, see `Browser.new_page`."""

    def __init__(self, browser: Browser, address: object, **options: Any) -> None:
        self.url = f"http://{address}/"
        self.errors: list[str] = []
        """Uncaught exceptions, and errors and warnings in the console."""
        self.requests: list[str] = []
        self.page: Page = browser.new_page(**options)
        self.page.set_default_timeout(DEADLINE_MS)
        self.page.on("console", self._on_console)
        self.page.on("pageerror", lambda error: self.errors.append(str(error.stack)))
        self.page.on("request", lambda request: self.requests.append(request.url))

    def _on_console(self, message: ConsoleMessage) -> None:
        if message.type in {"error", "warning"}:
            self.errors.append(message.text)

    def show(self, view: str = "") -> Page:
        """Go to a view, such as `members?q=web`."""
        self.page.goto(f"{self.url}#/{view}")
        return self.page

    def close(self) -> None:
        """Close the page and its profile."""
        self.page.close()
