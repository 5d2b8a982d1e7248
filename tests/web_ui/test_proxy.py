"""The web UI behind nginx with the recipe of the manual, and its verdict and causes there."""

import json
import os
import re
import shutil
import socket
import subprocess

import pytest
from playwright.sync_api import expect

from tests.harness import eventually
from tests.harness.commands import ROOT, run_command

NGINX = shutil.which("nginx")
CREDENTIALS = {"username": "ann", "password": "secret"}

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(NGINX is None and os.environ.get("CI") != "true", reason="nginx is not installed"),
]


@pytest.fixture
def start_nginx(loopback, tmp_path):
    """Provide a function that starts the recipe in front of an address, and returns the address of the web UI."""
    processes = []

    def start(upstream, directives=""):
        (recipe,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/guides/web-ui.md").read_text(), re.DOTALL)
        recipe = recipe.replace("127.0.0.1:8500", str(upstream)).replace("/etc/nginx", str(tmp_path))
        (tmp_path / "serfmp.htpasswd").write_text("{username}:{{PLAIN}}{password}\n".format(**CREDENTIALS))
        front = loopback.endpoint()
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in kinds)
        (tmp_path / "nginx.conf").write_text(
            f"daemon off; master_process off; pid {tmp_path}/pid; events {{}}"
            f"http {{ access_log off; {paths} server {{ listen {front}; {directives} {recipe} }} }}"
        )
        processes.append(subprocess.Popen([NGINX, "-e", tmp_path / "nginx.log", "-c", tmp_path / "nginx.conf"]))

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex((front.host, front.port)) == 0

        eventually(listens, 60, "nginx listens")
        return f"{front}/serfmp"

    yield start
    for process in processes:
        process.kill()
        process.wait()


def test_the_token_and_the_password_of_the_proxy_work_together(start_nginx, open_tab, launch, loopback, tmp_path):
    http = loopback.endpoint()
    (tmp_path / "agent.json").write_text(json.dumps({"rpc_auth": "sesame", "http_addr": str(http)}))
    agent = launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])
    page = open_tab(start_nginx(http), tolerated="Failed to load resource", http_credentials=CREDENTIALS).show()
    for token in ("wrong", "sesame"):
        page.get_by_label("Token").fill(token)
        page.get_by_label("Token").press("Enter")
        expect(page.locator("main")).to_contain_text("All is well" if token == "sesame" else "The token does not match")
    agent.kill()
    expect(page.locator("#notice")).to_contain_text("A proxy returned status 502.")


def test_the_verdict_and_the_causes_of_another_host_arrive_through_the_proxy(start_nginx, open_tab, launch, loopback):
    http = loopback.endpoint()
    one = launch.serfmp("one", extra=[f"-http-addr={http}"])
    address = start_nginx(http, "proxy_set_header Host cluster.example;")
    page = open_tab(address, http_credentials=CREDENTIALS).show()
    verdict = page.locator("h1")
    expect(verdict).to_have_text("All is well")

    two = launch.serfmp("two", extra=[f"-service=redis:{loopback.endpoint().port}"], join=[one])
    expect(verdict).to_have_text("redis has no passing instance")
    expect(page.locator("main")).to_contain_text("connection refused")
    run_command(two, "drain", "-reason=<b>new</b> disk")
    expect(page.locator("main")).to_contain_text("drained: <b>new</b> disk")
    expect(verdict).to_have_text("redis has no passing instance")

    run_command(two, "leave")
    expect(page.locator("main")).to_contain_text("Services whose members have all left")
    page.reload()
    expect(verdict).to_have_text("redis has no passing instance")
    run_command(one, "force-leave", "-prune", "two")
    expect(verdict).to_have_text("All is well")
