"""Requests reach the right servers through haproxy while servers join, leave, fail and send invalid tags."""

from __future__ import annotations

import contextlib
import http.client
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from tests.harness import Agent, Endpoint, Launcher, eventually
from tests.harness.waiting import holds_throughout

if TYPE_CHECKING:
    from collections.abc import Iterator

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "load-balancer"
DEADLINE_S = 60.0
HAPROXY = shutil.which("haproxy")
START, RELOAD = re.findall(r"haproxy -D [^'\n]*", (EXAMPLE / "README.md").read_text(encoding="utf-8"))

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(HAPROXY is None, reason="haproxy is not installed (Debian: apt-get install haproxy)"),
]


@contextlib.contextmanager
def web_server(name: str, endpoint: Endpoint) -> Iterator[None]:
    """Answer every request with this name until the end of the block."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(name)))
            self.end_headers()
            self.wfile.write(name.encode())

        def log_message(self, *_arguments: Any) -> None:
            return

    server = ThreadingHTTPServer((endpoint.host, endpoint.port), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


class Balancer:
    """An agent, haproxy, and `serfmp render` that keeps haproxy's configuration up to date."""

    def __init__(self, launch: Launcher, directory: Path) -> None:
        # Short, for haproxy's unix socket.
        self.directory = directory
        self.front = launch.options("front").bind
        self.environment = {**os.environ, "DIR": str(directory), "BIND": str(self.front)}
        self.environment["USER"] = psutil.Process().username()
        self.agent = launch.serfmp("balancer")
        self.renderer: subprocess.Popen[bytes] | None = None
        self.statuses: Counter[int] = Counter()

    def render(self, *words: str, reload: str = "") -> subprocess.Popen[bytes]:
        """Start the renderer."""
        template = f"{EXAMPLE}/haproxy.cfg.j2:{self.directory}/haproxy.cfg:{reload}"
        program = [sys.executable, "-m", "serfmp", "render", f"-rpc-addr={self.agent.options.rpc}"]
        return subprocess.Popen([*program, f"-template={template}", *words], env=self.environment)

    def follow(self) -> None:
        """Start the renderer that reloads haproxy."""
        self.renderer = self.render(reload=RELOAD)

    @property
    def configuration(self) -> str:
        path = self.directory / "haproxy.cfg"
        return path.read_text(encoding="utf-8") if path.exists() else ""

    @property
    def servers(self) -> list[str]:
        """Names of the servers in the configuration."""
        return [line.split()[1] for line in self.configuration.splitlines() if line.startswith("    server ")]

    def ask(self) -> str:
        """Send a request and return the name of the server that answered."""
        connection = http.client.HTTPConnection(self.front.host, self.front.port, timeout=DEADLINE_S)
        with contextlib.closing(connection):
            connection.request("GET", "/")
            answer = connection.getresponse()
            self.statuses[answer.status] += 1
            return answer.read().decode()

    def until_answered_by(self, *names: str) -> None:
        """Send requests until exactly these servers answer."""
        eventually(lambda: {self.ask() for _ in range(6)} == set(names), DEADLINE_S, f"exactly {names} answer")


@pytest.fixture
def balancer(launch: Launcher, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Balancer]:
    found = Balancer(launch, tmp_path_factory.mktemp("b"))
    assert found.render("-once").wait(DEADLINE_S) == 0
    subprocess.run(START, shell=True, check=True, env=found.environment)
    try:
        eventually(lambda: found.ask() is not None, DEADLINE_S, "haproxy answers", ignoring=(OSError,))
        found.follow()
        yield found
    finally:
        if found.renderer is not None:
            found.renderer.terminate()
            found.renderer.wait(DEADLINE_S)
        os.kill(int((found.directory / "haproxy.pid").read_text()), signal.SIGTERM)


def test_no_reload_is_lost_if_the_next_one_follows_at_once(launch: Launcher, tmp_path_factory) -> None:
    found = Balancer(launch, tmp_path_factory.mktemp("b"))
    assert found.render("-once").wait(DEADLINE_S) == 0
    text, file = found.configuration, found.directory / "haproxy.cfg"
    subprocess.run(START, shell=True, check=True, env=found.environment)
    try:
        for number in range(1, 21):
            file.write_text(f"{text}    http-request return status 200 content-type text/plain string {number}\n")
            subprocess.run(RELOAD, shell=True, check=True, env=found.environment)
        eventually(lambda: found.ask() == "20", DEADLINE_S, "haproxy has the last file")
        assert psutil.Process(int((found.directory / "haproxy.pid").read_text())).uids().effective != 0
    finally:
        os.kill(int((found.directory / "haproxy.pid").read_text()), signal.SIGTERM)


def web(launch: Launcher, name: str, balancer: Balancer, stack: contextlib.ExitStack) -> Agent:
    endpoint = launch.options("web").bind
    stack.enter_context(web_server(name, endpoint))
    # haproxy connects to the member's address, so agent and web server share it.
    bind = Endpoint(endpoint.host, launch.options("agent").bind.port)
    return launch.serfmp(name, bind=bind, tags={"svc.web": str(endpoint.port)}, join=[balancer.agent])


def test_requests_reach_exactly_the_servers_that_are_members(launch: Launcher, balancer: Balancer) -> None:
    assert balancer.ask()  # 503: no servers
    with contextlib.ExitStack() as stack:
        first = web(launch, "one", balancer, stack)
        balancer.until_answered_by("one")
        web(launch, "two", balancer, stack)
        balancer.until_answered_by("one", "two")
        dying = web(launch, "three", balancer, stack)
        balancer.until_answered_by("one", "two", "three")
        balancer.statuses.clear()
        first.leave()
        balancer.until_answered_by("two", "three")
        dying.kill()  # its web server still runs
        balancer.until_answered_by("two")
        assert set(balancer.statuses) == {200}, "no request failed while servers left and died"


def test_members_with_invalid_ports_and_odd_names_leave_a_valid_configuration(
    launch: Launcher, balancer: Balancer
) -> None:
    invalid_ports = ("80\n    server evil 127.0.0.9:1", "70000", "²", "")
    with contextlib.ExitStack() as stack:
        web(launch, "good", balancer, stack)
        for number, port in enumerate(invalid_ports):
            launch.serfmp(f"invalid {number} {{}};", tags={"svc.web": port}, join=[balancer.agent])
        web(launch, "odd name; x", balancer, stack)
        balancer.until_answered_by("good", "odd name; x")
        assert [re.sub("-[0-9a-f]{8}$", "", name) for name in balancer.servers] == ["good", "odd_name__x"]


def test_a_host_name_that_cannot_be_resolved_leaves_a_valid_configuration(
    launch: Launcher, balancer: Balancer, tmp_path: Path
) -> None:
    (tmp_path / "c.toml").write_text('services = [{ name = "web", port = 80, address = "nowhere.invalid" }]')
    named = launch.serfmp("named", extra=[f"-config-file={tmp_path}/c.toml"], join=[balancer.agent])
    eventually(lambda: "nowhere.invalid" in balancer.configuration, DEADLINE_S, "haproxy has accepted the file")
    named.leave()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("restarts", [6, pytest.param(30, marks=pytest.mark.release)])
def test_no_request_fails_while_agent_renderer_and_seed_restart(launch, balancer, restarts) -> None:
    rng, done = random.Random(restarts), threading.Event()

    def restart(agent: Agent, *extra: str) -> Agent:
        return launch.serfmp(agent.node, bind=agent.bind, rpc=agent.options.rpc, extra=extra)

    def keep_asking() -> None:
        while not done.wait(0.01):
            assert balancer.ask() in {"one", "two"}
            assert balancer.servers == ["one", "two"]

    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        stack.callback(done.set)
        for name in ("one", "two"):
            web(launch, name, balancer, stack)
        seed = launch.serfmp("seed", join=[balancer.agent])
        balancer.until_answered_by("one", "two")
        asking = pool.submit(keep_asking)
        try:
            for _ in range(restarts):
                if seed.has_ended and rng.random() < 0.5:
                    seed = restart(seed)  # it knows no member until one finds it
                elif rng.random() < 0.4:
                    seed.kill()
                for part in rng.sample(["agent", "renderer"], rng.randint(1, 2)):
                    number = rng.choice([signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
                    if part == "agent":
                        balancer.agent.signal(number)
                        balancer.agent.wait_exit(DEADLINE_S)
                        balancer.agent.close()
                        balancer.agent = restart(balancer.agent, f"-retry-join={seed.bind}", "-retry-interval=1s")
                    else:
                        balancer.renderer.send_signal(number)
                        balancer.renderer.wait(DEADLINE_S)
                        balancer.follow()
                holds_throughout(lambda: not asking.done() or asking.result(), rng.uniform(1, 7), "requests succeed")
        finally:
            done.set()
        asking.result()
