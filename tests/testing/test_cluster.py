"""`serfmp.testing`, as the tests of another project use it."""

import os
import re
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import psutil
import pytest

from serfmp.client import DeadlineError
from serfmp.testing import Cluster
from tests.harness import eventually, processes
from tests.harness.commands import ROOT

pytestmark = pytest.mark.integration

DEADLINE_S = 60
(PLUGIN,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"].values()


def test_a_lone_agent_is_sure_at_once_and_keeps_its_values_through_a_crash(monkeypatch):
    monkeypatch.setenv("SERFMP_RETRY_JOIN", "127.0.0.1:1")  # of the developer's own agent
    before = set(psutil.Process().children())
    with Cluster(rpc_auth="secret") as cluster:
        client = cluster.client(limit_s=20)  # less than a new agent would wait
        assert (client.get_value("none"), client.watch_service("none").instances) == (None, ())
        client.set_value("key", b"1")
        cluster[0].pause()
        with pytest.raises(DeadlineError):
            client.join([], limit_s=0.1)
        cluster[0].kill()
        assert not cluster[0].is_running
        cluster["node1"].restart()
        assert [entry.value for entry in client.list_values()] == [b"1"]
        assert cluster[0].log().count("Serf agent running!") == 2
    assert client.is_closed
    assert set(psutil.Process().children()) <= before


@pytest.mark.smoke
def test_an_agent_that_cannot_start_raises_its_error_and_leaves_the_cluster_usable():
    with Cluster(1) as cluster:
        with pytest.raises(RuntimeError, match=r"(?s)agent web failed to start:.*no_such_key"):
            cluster.add("web", no_such_key=True)
        cluster.add("web", tags={"role": "web"})
        assert [member.name for member in cluster.client().members_filtered(tags={"role": "web"})] == ["web"]


def test_query_handlers_are_loaded_when_the_block_begins_even_beside_ones_that_cannot_be(tmp_path):
    lines = ["import os, time", "from serfmp.handlers import host_start, query"]
    lines += ["@host_start", f"def start(): time.sleep(1); os.mkdir(f'{tmp_path}/loaded-{{os.getpid()}}')"]
    for name, options in (("broken", f"env_file='{tmp_path}/none'"), ("good", "")):
        for number in range(5):  # more than start at once
            lines += [f"@query('{name}{number}', {options})", f"def {name}{number}(_): return 'pong'"]
    (tmp_path / "ops.py").write_text("\n".join(lines))
    with Cluster(1, handlers=[tmp_path / "ops.py"]) as cluster:
        assert len(list(tmp_path.glob("loaded-*"))) == 5
        assert next(cluster.client().query("good4", timeout_s=DEADLINE_S)).payload == b"pong"


def test_a_killed_test_run_leaves_no_process_and_no_file():
    program = """if True:
        import os, sys
        from serfmp.testing import Cluster

        with Cluster(2) as cluster:
            cluster[1].pause()
            print(next(one.value for one in cluster.client().config() if one.key == "state_dir"), flush=True)
            sys.stdin.read()
    """
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "process_group": 0}
    with subprocess.Popen([sys.executable, "-c", program], **options) as run:
        state = Path(run.stdout.readline().strip())
        started = psutil.Process(run.pid).children(recursive=True)
        assert (state.is_dir(), len(started) > 10) == (True, True)
        os.killpg(run.pid, signal.SIGKILL)
    eventually(lambda: not any(map(processes.is_running, started)), DEADLINE_S, "all processes have ended")
    assert not state.parent.parent.exists()


def test_the_tests_of_the_guide_pass_under_xdist_and_a_failure_shows_the_log(tmp_path):
    conftest, *blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/testing.md").read_text(), re.DOTALL)
    (tmp_path / "conftest.py").write_text(conftest)
    blocks.append("early = Client.from_environment()\ndef test_early(): assert early.members()[0].name == 'node1'")
    (tmp_path / "test_guide.py").write_text("\n".join([*blocks, "def test_fails(serfmp_cluster): assert False"]))
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", PLUGIN, "-n", "2"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    environment["SERF_RPC_ADDR"] = f"unix://{tmp_path}/none"
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    assert f"1 failed, {len(blocks)} passed" in output
    assert re.search(r"(?s)log of node1.*Serf agent running!", output)


def test_the_plugin_loads_nothing_but_itself():
    program = f"import sys, pytest; known = set(sys.modules); import {PLUGIN}; print(*sorted(set(sys.modules) - known))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == f"serfmp serfmp.testing {PLUGIN}\n"
