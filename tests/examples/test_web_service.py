"""The example of two web services, and the files and units in docs/guides/web-service.md."""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from urllib.request import urlopen

import psutil
import pytest

from serfmp.testing import Cluster
from tests.harness import eventually
from tests.harness.commands import ROOT
from tests.harness.registering import DEADLINE_S, states

pytestmark = pytest.mark.linux

EXAMPLE = ROOT / "examples/web-service"
GUIDE = (ROOT / "docs/guides/web-service.md").read_text()
FILES = dict(re.findall(r"<!-- file: (\S+) -->\n```python\n(.*?)```", GUIDE, re.DOTALL))


@pytest.mark.parametrize("name", ["shop.py", "gunicorn.conf.py"])
def test_the_guide_shows_the_files_of_the_example(name):
    assert FILES[name] == (EXAMPLE / name).read_text()


@pytest.mark.integration
@pytest.mark.parametrize(
    "outage_s", [pytest.param("2", marks=pytest.mark.long), pytest.param("40", marks=pytest.mark.release)]
)
def test_the_tests_of_the_example_pass(tmp_path, outage_s):
    environment = os.environ | {"OUTAGE_S": outage_s, "HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "pytest", shutil.copytree(EXAMPLE, tmp_path / "example")]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@contextlib.contextmanager
def serving(command, directory, node):
    """Run a server, and yield its master."""
    environment = os.environ | node.environment | {"HOME": str(directory), "PYTHONPATH": str(ROOT)}
    options = {"cwd": directory, "env": environment, "stdout": subprocess.DEVNULL, "process_group": 0}
    with subprocess.Popen([sys.executable, *command], **options) as master:
        try:
            yield psutil.Process(master.pid)
        finally:
            os.killpg(master.pid, signal.SIGKILL)


@pytest.mark.integration
@pytest.mark.parametrize(
    "server", ["gunicorn", *(pytest.param(line, marks=pytest.mark.long) for line in ("gunicorn --preload", "uvicorn"))]
)
def test_the_shop_stays_listed_and_answers_through_a_reload_with_a_slow_import(tmp_path, server):
    def request_until(is_done):
        while not is_done():
            # A worker that stops closes connections whose request it has not read, as the guide says.
            with contextlib.suppress(ConnectionResetError):
                assert get_page(port) == b"7 in gray\n"

    def read_failures():
        check = f"Check service:shop:{port} is"
        return re.findall(rf"{check} failing: (.*)", cluster[0].log().partition(f"{check} passing")[2])

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster(1))
        client, port = cluster.client(), cluster.free_port()
        directory = shutil.copytree(EXAMPLE, tmp_path / "example")
        (directory / "serve.py").write_text(
            FILES["serve.py"].replace("0.0.0.0", "127.0.0.1").replace("8000", str(port))
        )
        stock = ["-m", "gunicorn", "--workers=1", f"--bind=127.0.0.1:{cluster.free_port()}", "stock:app"]
        shop = ["serve.py"] if server == "uvicorn" else ["-m", *server.split(), f"--bind=127.0.0.1:{port}", "shop:app"]
        stack.enter_context(serving(stock, directory, cluster[0]))
        eventually(lambda: client.services("stock", passing=True), DEADLINE_S, "the stock passes")
        master = stack.enter_context(serving(shop, directory, cluster[0]))
        watch = client.watch_service("shop")
        eventually(lambda: states(watch), DEADLINE_S, "the shop passes")
        watch.wait(0)

        with (directory / "shop.py").open("a") as file:
            file.write("import time; time.sleep(6)\n")
        workers = [child for child in master.children() if "resource_tracker" not in " ".join(child.cmdline())]
        master.send_signal(signal.SIGHUP)
        request_until(lambda: not any(map(psutil.Process.is_running, workers)))
        assert get_page(port) == b"7 in gray\n"
        # The same can happen to a check. Nothing else may unlist the shop.
        if watch.wait(0):
            eventually(read_failures, DEADLINE_S, "a failed check explains why the list has changed")
        assert [text for text in read_failures() if not re.search("without a response|reset by peer", text)] == []
        eventually(lambda: states(watch), DEADLINE_S, "the shop passes after the reload")


def get_page(port):
    with urlopen(f"http://127.0.0.1:{port}/", timeout=DEADLINE_S) as response:
        return response.read()


@pytest.mark.integration
def test_the_commands_of_the_units_work():
    def run_line(key, page=GUIDE):
        line = re.search(rf"(?m)^{key}=-?(.*)", page)[1].replace("$$", "$").removeprefix("/usr/bin/")
        variables = os.environ | cluster[0].environment | {"PATH": f"{ROOT}/scripts:{os.environ['PATH']}"}
        return subprocess.run(shlex.split(line), env=variables, check=False).returncode

    jobs = (ROOT / "docs/guides/singleton-jobs.md").read_text()
    with Cluster(1) as cluster:
        client = cluster.client()
        client.register("shop", port=8000)
        assert run_line("ExecCondition", jobs) == run_line("ExecStop") == 0
        assert (client.services("shop", passing=True), run_line("ExecCondition", jobs)) == ((), 255)
        assert (run_line("ExecStartPost"), len(client.services("shop", passing=True))) == (0, 1)
