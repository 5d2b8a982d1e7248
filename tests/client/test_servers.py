"""One application under each server in the table of docs/reference/client.md."""

import os
import socket
import subprocess
import sys
import sysconfig
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest

from serfmp.testing import Cluster, processes
from tests.harness import eventually
from tests.harness.commands import ROOT
from tests.harness.programs import require
from tests.harness.registering import DEADLINE_S

pytestmark = [pytest.mark.integration, pytest.mark.linux]

GUNICORN = sys.executable, "-m", "gunicorn", "--bind=fd://{fd}", "--timeout=0", "served_app:wsgi"
UVICORN = sys.executable, "-m", "uvicorn", "--fd={fd}", "--lifespan=off", "served_app:asgi"
UWSGI = "uwsgi_python3", "--master", "--die-on-term", "--http-socket=fd://{fd}", "--module=served_app:wsgi"


class Server:
    """A server with one worker. It inherits its listening socket, so requests wait for its start."""

    def __init__(self, command, directory, node):
        directory.mkdir()
        self.name, self.log = directory.name, directory / "log"
        paths = os.pathsep.join([str(ROOT), str(Path(__file__).parent), sysconfig.get_path("purelib")])
        environment = os.environ | node.environment | {"HOME": str(directory), "PYTHONPATH": paths}
        with socket.create_server(("127.0.0.1", 0)) as listener, self.log.open("w") as log:
            self.address, fd = listener.getsockname(), listener.fileno()
            command = [word.replace("{fd}", str(fd)) for word in command]
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(command, cwd=directory, env=environment, pass_fds=[fd], **streams)

    def get(self, path):
        with closing(HTTPConnection(*self.address, timeout=DEADLINE_S)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read()

    def await_page(self, expected):
        eventually(lambda: self.get("/") == expected, DEADLINE_S, f"{self.name} answers {expected}")

    def close(self):
        if self.process.poll() is None:
            processes.kill_tree(psutil.Process(self.process.pid))
            self.process.wait()
        sys.stdout.write(f"--- {self.name}\n{self.log.read_text()}")


def serve_through_changes(commands, directory):
    """Run the servers side by side, so that they share one restart of the agent. Return their logs."""

    def change(color, instances):
        client.set_value("color", color)
        client.register_service({"name": "stock", "id": color.decode(), "port": instances})
        for server in servers:
            server.await_page(b"%s %d" % (color, instances))
            assert server.get("/call") == color

    with Cluster(1) as cluster, ExitStack() as stack:
        node, client = cluster[0], cluster.client()
        client.set_value("color", b"gray")
        servers = [stack.enter_context(closing(Server(commands[name], directory / name, node))) for name in commands]
        workers = [server.get("/pid") for server in servers]
        change(b"red", 1)
        change(b"green", 2)
        node.stop()
        assert {server.get("/").split()[0] for server in servers} == {b"green"}
        node.restart()
        change(b"blue", 3)
        assert [server.get("/pid") for server in servers] == workers
        for server in servers:
            server.process.terminate()
        for server in servers:
            server.process.wait(DEADLINE_S)
        return "".join(server.log.read_text() for server in servers)


def test_workers_of_gunicorn_and_uvicorn_follow_changes_through_a_restart_of_the_agent(tmp_path):
    commands = {"uvicorn": UVICORN, "patched": ["env", "PATCH_FIRST=1", *GUNICORN, "-k", "gevent", "--preload"]}
    for kind in ("sync", "gthread", "gevent"):
        commands |= {kind: [*GUNICORN, "-k", kind], f"{kind}-preload": [*GUNICORN, "-k", kind, "--preload"]}
    assert "Traceback" not in serve_through_changes(commands, tmp_path)


@pytest.fixture
def uwsgi():
    require("uwsgi_python3")
    version = subprocess.check_output(["uwsgi_python3", "--python-version"], text=True)
    if not version.startswith(f"{sysconfig.get_python_version()}."):
        pytest.skip(f"uWSGI has Python {version.strip()}, which cannot load the packages of this environment")


def test_workers_of_uwsgi_follow_changes_through_a_restart_of_the_agent(uwsgi, tmp_path):
    commands = {
        "lazy": [*UWSGI, "--enable-threads", "--lazy-apps"],
        "forked": [*UWSGI, "--threads=2", "--py-call-uwsgi-fork-hooks"],
    }
    logs = serve_through_changes(commands, tmp_path)
    assert "Traceback" not in logs
    assert "needs a thread" not in logs


def test_uwsgi_without_threads_gets_a_warning_and_serves(uwsgi, tmp_path):
    with Cluster(1) as cluster, closing(Server([*UWSGI, "--lazy-apps"], tmp_path / "uwsgi", cluster[0])) as server:
        assert server.get("/pid").isdigit()
        assert "start uWSGI with --enable-threads" in server.log.read_text()
