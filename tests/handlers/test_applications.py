"""Python handlers with real applications: the manual's recipe for Django with PostgreSQL, and aiohttp behind nginx."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sysconfig
import tempfile
import venv
from pathlib import Path

import psutil
import psycopg
import pytest

from tests.harness import eventually
from tests.manual.pages import ROOT

pytestmark = pytest.mark.integration

SETTINGS = """
import os
SECRET_KEY = "test"
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
if "DATABASE_PASSWORD" in os.environ:
    DATABASES["default"] = {
        "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": os.environ["DB_HOST"],
        "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True,
    }
"""

WITHOUT_HOOK = """
import sys
import django
django.setup()
from django.db import connection
from shop.models import Order
import only_in_the_application

assert connection.vendor == "postgresql", "the trial import has chosen the development database"

def store(event):
    Order.objects.create()

def database(check):
    Order.objects.count()
"""


def find_program(name, *directories):
    """Return the path of a program. Without it the test is skipped, or fails with `CI=true`."""
    found = shutil.which(name, path=os.pathsep.join([os.environ["PATH"], *map(str, directories)]))
    if found is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"{name} is not installed")
    return found


class Database:
    """A PostgreSQL server with only a unix socket, in `directory`."""

    def __init__(self, directory):
        self.directory = directory
        self._programs = Path(find_program("initdb", *Path("/usr/lib/postgresql").glob("*/bin"))).parent
        # The server refuses to run as root.
        self._options = {"cwd": directory, "user": "nobody" if os.getuid() == 0 else None}
        if self._options["user"]:
            shutil.chown(directory, "nobody")
        command = [self._programs / "initdb", "-D", "data", "-U", "shop", "-A", "trust", "--no-sync", "--no-locale"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, **self._options)
        self._server = None

    def start(self):
        command = [self._programs / "postgres", "-D", "data", "-F", "-h", "", "-k", self.directory]
        self._server = subprocess.Popen(command, **self._options)
        eventually(self._is_ready, 60, "PostgreSQL accepts connections")

    def stop(self):
        if self._server is not None:
            self._server.send_signal(signal.SIGINT)
            self._server.wait(60)

    def execute(self, statement):
        with psycopg.connect(host=self.directory, user="shop", dbname="postgres") as connection:
            connection.execute(statement)

    def _is_ready(self):
        try:
            self.execute("SELECT 1")
        except psycopg.OperationalError:
            return False
        return True


@pytest.fixture
def database():
    # Not in `tmp_path`, which only its owner can enter.
    with tempfile.TemporaryDirectory(prefix="pg") as directory:
        server = Database(directory)
        try:
            server.start()
            yield server
        finally:
            server.stop()


def test_the_timeout_of_a_blocking_handler_cancels_its_statement(start, database):
    node = start(f"""
        import psycopg

        @user_event(timeout="5s")
        def store(event):
            db = psycopg.connect(host="{database.directory}", user="shop", dbname="postgres", autocommit=True)
            db.execute("SELECT pg_sleep(600)")
    """)
    assert node.run("store").code != 0
    with psycopg.connect(host=database.directory, user="shop", dbname="postgres", autocommit=True) as db:
        running = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        eventually(lambda: not db.execute(running).fetchall(), 60, "the statement is cancelled")


def make_environment(path):
    """Create a virtual environment that has the packages of this one, serfmp, and one module of its own."""
    venv.create(path, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", vars={"base": path}))
    (packages / "installed.pth").write_text(f"{sysconfig.get_path('purelib')}\n{ROOT}\n")
    (packages / "only_in_the_application.py").touch()


def read_recipe(root):
    """Return the configuration and the module in the manual's section on Django."""
    section = (ROOT / "docs/guides/python-handlers.md").read_text().partition("### Django")[2].partition("\n## ")[0]
    blocks = dict(re.findall(r"```(\w+)\n(.*?)```", section.replace("/srv/shop", str(root)), re.DOTALL))
    return json.loads(blocks["json"]), blocks["python"]


def test_django_recovers_from_a_restart_of_postgresql(start, database, tmp_path):
    database.execute("CREATE TABLE shop_order (id serial PRIMARY KEY)")
    settings, module = read_recipe(tmp_path)
    make_environment(tmp_path / "venv")
    release = tmp_path / "current"
    (release / "shop").mkdir(parents=True)
    files = {
        "current/ops.py": module,
        "current/plain.py": WITHOUT_HOOK,
        "current/shop/__init__.py": "",
        "current/shop/settings.py": SETTINGS,
        "current/shop/models.py": "from django.db import models\nclass Order(models.Model): pass",
        "env": f"DJANGO_SETTINGS_MODULE=shop.settings\nDATABASE_PASSWORD=x\nDB_HOST={database.directory}\n",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    plain = f"{release}/plain.py"
    settings["handlers"].append(settings["handlers"][0] | {"module": plain})
    settings["event_handlers"] = [{"name": "store", "on": ["user"], "python": f"{plain}:store", "retries": 1}]
    settings["services"].append({"name": "plain", "port": 1, "check": {"python": f"{plain}:database"}})
    for service in settings["services"]:
        service["check"] |= {"every": 0.2, "hold": 0, "timeout": 30}
    node = start("", settings | {"import_timeout": "60s"})

    def wait_for_checks(is_passing):
        def holds():
            return [check.is_passing for check in node.client.service_report().checks] == [is_passing] * 2

        eventually(holds, 120, f"whether both checks pass is {is_passing}")

    wait_for_checks(True)
    assert (node.run("store").error, node.ask("orders")) == ("", b"1")
    database.stop()
    wait_for_checks(False)
    database.start()
    assert node.ask("orders") == b"1", "with the hook no call fails"
    assert node.run("store").error == "raised OperationalError", "without it the connection is dead"
    eventually(lambda: node.ask("orders") == b"2", 120, "the retry has a new connection")
    wait_for_checks(True)


def test_aiohttp_serves_and_keeps_connections_through_nginx_between_calls(start, loopback, tmp_path):
    program, front, back = find_program("nginx"), loopback.endpoint(), loopback.endpoint()
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in kinds)
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; events {{}} http {{ access_log off; {paths}"
        f"server {{ listen {front}; keepalive_timeout 1s; location / {{ proxy_pass http://{back}; }} }} }}"
    )
    text = f"""
        import aiohttp
        from aiohttp import web

        @host_start
        async def open_all():
            global session, runner
            async def greet(request):
                return web.Response(text=str(os.getpid()))
            runner = web.ServerRunner(web.Server(greet))
            await runner.setup()
            await web.TCPSite(runner, "{back.host}", {back.port}).start()
            session = aiohttp.ClientSession()

        @host_end
        async def close_all():
            await session.close()
            await runner.cleanup()

        @query("post")
        async def post(event):
            # aiohttp does not repeat a POST on a connection that the server has closed.
            async with session.post("http://{front}/", data=b"x") as response:
                return await response.text()
    """
    with subprocess.Popen([program, "-e", tmp_path / "nginx.log", "-c", tmp_path / "nginx.conf"]) as nginx:
        try:
            module = {"module": f"{tmp_path}/ops.py", "shared_host": True}
            node = start(text, {"handlers": [module], "import_timeout": "60s"})
            host = node.ask("post")

            def has_connection():
                return any(one.raddr == (front.host, front.port) for one in psutil.Process(int(host)).net_connections())

            eventually(lambda: not has_connection(), 60, "the idle host has noticed that nginx closed the connection")
            with socket.create_connection((front.host, front.port), 60) as client, client.makefile("rb") as reader:
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                assert reader.read().endswith(b"\r\n\r\n" + host)
            assert node.ask("post") == host
            assert node.client.reload().ok
            assert int(node.ask("post")) != int(host), "the new host has taken over the port"
        finally:
            nginx.kill()


def test_a_thread_of_the_async_client_does_not_cost_a_failed_call_its_process(start):
    node = start("""
        from serfmp.client.asyncio_threads import start_thread

        @query("ask", max_failures=0)
        async def ask(event):
            if event.text == "fail":
                start_thread(threading.Event().wait)  # like the thread of a heartbeat that has yet to exit
                raise ValueError
            return str(os.getpid())
    """)
    pid = node.ask("ask")
    assert b"ValueError" in node.ask("ask", b"fail")
    assert node.ask("ask") == pid
