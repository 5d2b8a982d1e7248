"""The quick start, without the harness, so that it also runs on a real Mac and on real Windows."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

LIMIT_S = 180
SERFMP = [sys.executable, "-m", "serfmp"]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
ENVIRONMENT["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[2]), *filter(None, [os.getenv("PYTHONPATH")])])


def find_free_addresses():
    """Yield addresses with ports that neither outgoing connections nor the harness use."""
    for port in range(10_000 + os.getpid() % 900 * 10, 20_000):
        try:
            with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
        except OSError:
            continue
        yield f"127.0.0.1:{port}"


def run(rpc, *words):
    environment = ENVIRONMENT | {"SERF_RPC_ADDR": rpc}
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run([*SERFMP, *words], env=environment, text=True, timeout=LIMIT_S, check=False, **streams).stdout


def repeat_until(expected, rpc, *words):
    deadline = time.monotonic() + LIMIT_S
    while expected not in (output := run(rpc, *words)):
        assert "Traceback" not in output
        assert time.monotonic() < deadline, output


@contextlib.contextmanager
def start_agent(directory, settings):
    path = directory / f"{settings['node_name']}.json"
    path.write_text(json.dumps(settings))
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([*SERFMP, "agent", f"-config-file={path}"], env=ENVIRONMENT, text=True, **streams) as agent:
        try:
            yield agent
        finally:
            agent.kill()
            print(agent.communicate(timeout=LIMIT_S)[0])  # noqa: T201  pytest shows it after a failure


@pytest.mark.timeout(900)
def test_two_agents_join_answer_a_query_and_notice_a_kill(tmp_path):
    addresses = find_free_addresses()
    common = {"event_handlers": ["query:hello=echo hello"], "log_level": "warn", "retry_interval": "1s"}
    one, two = ({"node_name": name, "bind": next(addresses), "rpc_addr": next(addresses), **common} for name in "ab")
    rpc = one["rpc_addr"]
    with start_agent(tmp_path, one) as first:
        with start_agent(tmp_path, two | {"retry_join": [one["bind"]]}):
            repeat_until("Response from 'b': hello", rpc, "query", "-node=b", "hello")
        repeat_until(two["bind"], rpc, "members", "-status=failed")
        assert run(rpc, "leave") == "Graceful leave complete\n"
        assert first.wait(LIMIT_S) == 0
