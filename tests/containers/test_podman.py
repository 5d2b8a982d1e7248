"""`serfmp containers` beside a real Podman, with the labels of docs/guides/containers.md."""

import contextlib
import re
import shlex
import subprocess
import sys

import pytest

from serfmp.client import Client
from tests.harness import eventually
from tests.harness.addresses import Endpoint
from tests.harness.agents import ROOT
from tests.harness.commands import run_command
from tests.harness.consul import from_conda
from tests.harness.discovery import http_get, running
from tests.harness.podman import own_podman

pytestmark = [pytest.mark.integration, pytest.mark.linux]

DEADLINE_S = 60
NODE, SECOND = "192.0.2.1", "192.0.2.2"


def read_flags_of_the_page():
    command = re.search(
        r"^docker run (--detach --publish.*?)\n```",
        (ROOT / "docs/guides/containers.md").read_text(),
        re.MULTILINE | re.DOTALL,
    )
    return [word for word in shlex.split(command[1].replace("\\\n", " ")) if word.startswith(("--label", "--publish"))]


class Host:
    """An agent, an engine, and the command between them."""

    def __init__(self, launch, directory, podman):
        self._launch, self._directory, self.podman = launch, directory, podman
        self._log = directory / "containers.log"
        self._command = None
        self.start_agent()

    def start_agent(self):
        flags = ["-registration", "-http-addr=127.0.0.1:8500", f"-state-dir={self._directory / 'state'}"]
        self.agent = self._launch.serfmp("one", bind=Endpoint(NODE, 7946), rpc=Endpoint("127.0.0.1", 7373), extra=flags)

    def start_command(self):
        command = [sys.executable, "-m", "serfmp", "containers", f"-engine={self.podman.socket}"]
        with self._log.open("wb") as log:
            self._command = subprocess.Popen([*command, f"-rpc-addr={self.agent.options.rpc}"], cwd=ROOT, stderr=log)

    def kill_command(self):
        if self._command is not None:
            self._command.kill()
            self._command.wait()

    def log(self):
        return self._log.read_text()

    def wait_log(self, text):
        eventually(lambda: text in self.log(), DEADLINE_S, f"{text!r} is logged")

    def registrations(self):
        with Client(str(self.agent.options.rpc)) as client:
            return {row.meta.get("container_name", row.id): row for row in client.registrations()}

    def states(self):
        rows = self.registrations().items()
        return {name: all(check.state == "passing" for check in row.checks) for name, row in rows}

    def wait_passing(self, **expected):
        """Wait until exactly these containers are registered, and pass or not."""
        try:
            eventually(lambda: self.states() == expected, DEADLINE_S, f"the instances are {expected}")
        except AssertionError as error:
            error.add_note(f"{self.registrations()}\n{self.log()}")
            raise


@pytest.fixture
def host(launch, tmp_path):
    with own_podman() as podman:
        for address in (NODE, SECOND):
            subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
        host = Host(launch, tmp_path, podman)
        with contextlib.closing(host.agent):
            podman.start_api()
            host.start_command()
            try:
                yield host
            finally:
                host.kill_command()


@pytest.fixture(scope="module")
def traefik():
    """Provide the command. As a fixture of the module, it is installed before a test leaves the host's network."""
    flags = ["--entrypoints.web.address=127.0.0.1:9000", "--global.checknewversion=false"]
    provider = ["endpoint.address=127.0.0.1:8500", "exposedbydefault=false", "refreshinterval=200ms"]
    return [from_conda("traefik"), *flags, *(f"--providers.consulcatalog.{flag}" for flag in provider)]


def fetch(address, port):
    return http_get(Endpoint(address, port), "/", {"Host": "shop.example.com"}).body.decode().strip()


def test_containers_are_registered_where_they_answer_and_pass_while_they_are_healthy(traefik, host, tmp_path):
    podman = host.podman
    id = podman.start_web_server("shop", *read_flags_of_the_page())
    health = ['--health-cmd=["/busybox", "test", "-e", "/ok"]', "--health-interval=disable", "--health-retries=1"]
    podman.start_web_server("bound", "--label=serfmp.service=api", f"--publish={SECOND}:8081:80", *health)
    podman.start_web_server("local", "--label=serfmp.service=api", "--publish=127.0.0.1:8082:80")
    host.wait_log("container local: its port 80/tcp is published only on 127.0.0.1")
    host.wait_passing(shop=True, bound=False)
    shop, bound = (host.registrations()[name] for name in ("shop", "bound"))
    assert (shop.id, shop.address, fetch(NODE, shop.port)) == (f"shop-{id}", "", "shop")
    with running(traefik, tmp_path):
        eventually(lambda: fetch("127.0.0.1", 9000) == "shop", DEADLINE_S, "Traefik serves it", ignoring=(OSError,))
    assert fetch(bound.address, bound.port) == "bound"
    assert bound.checks[-1].name == "Container is starting"

    for change, is_healthy in (("touch", True), ("rm", False)):
        podman.run("exec", "bound", "/busybox", change, "/ok")
        podman.run("healthcheck", "run", "bound", check=is_healthy)
        host.wait_passing(shop=True, bound=is_healthy)
    podman.run("kill", "shop")
    host.wait_passing(bound=False)
    assert host.log().count("container local") == 1


def test_restarts_repair_what_has_changed_and_leave_the_rest_alone(host):
    podman = host.podman
    flags = ["--label=serfmp.service=web", "--publish=80"]
    id = podman.start_web_server("stays", *flags)
    podman.start_web_server("ends", *flags)
    with Client(str(host.agent.options.rpc)) as client:
        client.register_service({"name": "web", "id": "manual"})
        client.register_service({"name": "web", "id": "foreign", "meta": {"container_engine": "/another.sock"}})
    kept = {"stays": True, "manual": True, "foreign": True}
    host.wait_passing(**kept, ends=True)

    podman.kill_api()
    host.wait_log("keeping their instances registered")
    once = run_command(host.agent, "containers", "-once", f"-engine={podman.socket}")
    assert (once.returncode, host.states()) == (1, kept | {"ends": True})
    podman.run("kill", "ends")
    host.wait_passing(**kept, ends=False)  # by the agent's own check
    podman.start_api()
    host.wait_passing(**kept)

    host.kill_command()
    podman.run("start", "ends")
    host.start_command()
    host.wait_passing(**kept, ends=True)
    assert f"Removed instance web-{id}" not in host.agent.log()

    host.agent.close()
    podman.run("kill", "ends")
    host.start_agent()
    with contextlib.closing(host.agent):
        assert host.states()["stays"]
        host.wait_passing(**kept)
        assert f"web-{id}" not in host.log()
        assert run_command(host.agent, "containers", "-once", f"-engine={podman.socket}").returncode == 0
        with Client(str(host.agent.options.rpc)) as client:  # as if the agent had lost its state
            client.deregister_service(f"web-{id}")
        host.wait_passing(**kept)
