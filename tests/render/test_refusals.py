"""A template's `fail()` keeps the file, and its message reaches the unit's status and `serfmp doctor`."""

import contextlib
import json
import re
import socket
import subprocess
import threading
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import urlopen

import pytest

from serfmp.system.unit import RENDERER_IS_WELL
from tests.harness import eventually
from tests.harness.commands import LIMIT_S, ROOT, run_command
from tests.harness.programs import require
from tests.render.test_render import renderer

pytestmark = [pytest.mark.integration, pytest.mark.linux]

(GUIDE,) = re.findall(r"```jinja\n(.*?)```", (ROOT / "docs/guides/render.md").read_text(), re.DOTALL)


@contextlib.contextmanager
def database(endpoint, writes, name):
    class Database(BaseHTTPRequestHandler):
        def do_GET(self):
            writes.append(name)
            self.send_response(204)
            self.end_headers()

    with HTTPServer((endpoint.host, endpoint.port), Database) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield
        server.shutdown()


def run_health_check(status):
    """Run the example's check on a unit with this status. Return its exit code and output."""
    (service,) = tomllib.loads((ROOT / "examples/load-balancer/renderer.toml").read_text())["services"]
    script = f'systemctl() {{ [ "$1" != show ] || echo "$STATUS"; }}\n{service["check"]["run"]}'
    done = subprocess.run(
        ["/bin/sh", "-c", script], env={"STATUS": status}, capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout


def test_an_old_primary_that_returns_gets_no_write_through_haproxy(launch, loopback, tmp_path, monkeypatch):
    require("haproxy")
    front, writes, config = loopback.endpoint(), [], tmp_path / "haproxy.cfg"
    ports = {name: loopback.endpoint() for name in ("db1", "db2")}
    head = f"defaults\n timeout connect 9s\n timeout client 9s\n timeout server 9s\nfrontend db\n bind {front}\n"
    (tmp_path / "t.j2").write_text(f"{head} default_backend primary\n{GUIDE}")
    lb = launch.serfmp("lb")

    def start_primary(name):
        bind = loopback.endpoint(ports[name].host)
        return launch.serfmp(name, bind=bind, join=[lb], tags={"svc.primary": str(ports[name].port)})

    def write():
        with contextlib.suppress(OSError), urlopen(f"http://{front}/", timeout=LIMIT_S):
            return writes[-1]

    def await_status(text):
        while text not in (status := notified.recv(4096).decode().removeprefix("STATUS=")):
            pass
        return status

    with contextlib.ExitStack() as stack:
        notified = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        notified.bind("")
        notified.settimeout(LIMIT_S)
        for name, endpoint in ports.items():
            stack.enter_context(database(endpoint, writes, name))
        old = start_primary("db1")
        config.write_text(f"{head} http-request reject\n")
        haproxy = stack.enter_context(subprocess.Popen(["haproxy", "-W", "-db", "-q", "-f", config]))
        stack.callback(haproxy.terminate)
        eventually(
            lambda: not socket.create_connection((front.host, front.port)).close(),
            LIMIT_S,
            "haproxy listens",
            ignoring=(OSError,),
        )
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{notified.getsockname()[1:].decode()}")
        process = stack.enter_context(renderer(lb, f"-template={tmp_path}/t.j2:{config}:kill -USR2 {haproxy.pid}"))
        monkeypatch.delenv("NOTIFY_SOCKET")
        eventually(lambda: write() == "db1", LIMIT_S, "the first primary gets writes")

        old.leave()
        start_primary("db2")
        eventually(lambda: write() == "db2", LIMIT_S, "the new primary gets writes")
        writes.clear()
        old = start_primary("db1")
        code, output = run_health_check(await_status("'db1', 'db2'"))
        assert code == 2
        assert "expected one primary, found: ['db1', 'db2']" in output
        assert [write() for _ in range(20)] == ["db2"] * 20

        old.leave()
        assert run_health_check(await_status(RENDERER_IS_WELL))[0] == 0
        assert "db1" not in writes
        process.terminate()
        assert process.stderr.read().count("['db1', 'db2']") == 1


def test_doctor_shows_the_refusal_of_a_render_handler_until_a_change_renders(launch, tmp_path):
    (tmp_path / "t.j2").write_text("{{ self.tags.color if self.tags.color != 'red' else fail('red is unsafe') }}")
    handler = {"render": {"source": f"{tmp_path}/t.j2", "destination": f"{tmp_path}/out"}}
    (tmp_path / "a.json").write_text(json.dumps({"event_handlers": [handler]}))
    agent, out = launch.serfmp("a", tags={"color": "blue"}, extra=[f"-config-file={tmp_path}/a.json"]), tmp_path / "out"
    eventually(out.exists, LIMIT_S, "the first file")
    agent.set_tags({"color": "red"})
    eventually(lambda: "red is unsafe" in run_command(agent, "doctor").stdout, LIMIT_S, "doctor has the message")
    assert out.read_text() == "blue"
    agent.set_tags({"color": "green"})
    eventually(lambda: "unsafe" not in run_command(agent, "doctor").stdout, LIMIT_S, "the refusal has ended")
    assert out.read_text() == "green"
