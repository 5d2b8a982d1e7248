"""Make docs/images/web-ui.png: run the demo, stop a service and an agent, and take a picture of the web UI."""

from __future__ import annotations

import argparse
import contextlib
import re
import subprocess
from collections.abc import Iterator
from typing import Final

from serfmp.client import Client
from tests.harness.agents import ROOT
from tests.harness.browser import Tab, start_browser

PICTURE: Final = ROOT / "docs/images/web-ui.png"


@contextlib.contextmanager
def run_demo(port: int) -> Iterator[str]:
    """Run the demo inside the block, and give its RPC address."""
    with subprocess.Popen([ROOT / "scripts/demo", f"--port={port}"], stdout=subprocess.PIPE, text=True) as demo:
        try:
            found = (re.search(r"SERF_RPC_ADDR\W+([\d.:]+)", line) for line in demo.stdout or ())
            address = next(filter(None, found), None)
            if address is None:
                raise SystemExit("The demo has not started.")
            yield address[1]
        finally:
            demo.terminate()
            demo.communicate()


def main() -> None:
    """Write the picture."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=18500, help="the first port of the demo")
    port = parser.parse_args().port
    with run_demo(port) as address, Client(address) as client, start_browser() as browser:
        size = {"width": 1040, "height": 484}
        page = Tab(browser, f"127.0.0.1:{port}", viewport=size, device_scale_factor=1.5).show("members")
        page.locator("td.number", has_text="ms").nth(3).wait_for()
        client.event("break", b"web2")
        client.event("crash", b"web4")
        for text in ("web failing", "web unreachable"):
            page.get_by_text(text).wait_for()
        page.screenshot(path=PICTURE)
    print(f"{PICTURE}: {PICTURE.stat().st_size:,} bytes")


if __name__ == "__main__":
    main()
