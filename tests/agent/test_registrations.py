"""Registered instances with real agents: their checks, their restarts, and agents of Serf beside them."""

import os
import shutil
import signal
import socket
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random

import pytest

from serfmp.client import AgentError, RegisteredCheck, RegisteredService
from serfmp.services.detector.registrations import RESTORED_TIME
from serfmp.services.rpc.sessions import LEASE
from tests.harness import eventually
from tests.harness.commands import ROOT, run_command
from tests.harness.registering import DEADLINE_S, connect, restart, start_registry, states, wait_states
from tests.harness.waiting import holds_throughout

pytestmark = pytest.mark.integration

BODY = "for-this-host-only"


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append((self.path, self.headers["X-Token"]))
        self.send_response(self.server.status)
        self.send_header("Location", "/moved")
        self.end_headers()
        self.wfile.write(BODY.encode())

    def log_message(self, *_):
        pass


@contextmanager
def web_server(host):
    with ThreadingHTTPServer((host, 0), Page) as server:
        server.status, server.requests = 200, []
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def test_registered_checks_run_and_never_show_a_body(launch, loopback):
    key = "-encrypt=HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="  # with a key, other nodes get the outputs of checks
    owner = start_registry(launch, "a", key)
    reader = launch.serfmp("b", join=[owner], extra=[key])
    address = loopback.address()
    with (
        connect(owner) as client,
        connect(reader) as other,
        web_server(owner.bind.host) as server,
        socket.create_server((address, 0)) as listener,
    ):
        watch = other.watch_service("web", passing=False)
        http = {"http": "/health", "every": "200ms", "headers": {"X-Token": "t"}}
        client.register_service({"name": "web", "id": "http", "port": server.server_port, "check": http})
        tcp = {"address": address, "port": listener.getsockname()[1], "check": {"tcp": True, "every": "1s"}}
        client.register_service({"name": "web", "id": "tcp", **tcp})
        wait_states(watch, {"http": "passing", "tcp": "passing"})

        server.status = 500
        listener.close()
        wait_states(watch, {"http": "failing", "tcp": "failing"})
        owner.wait_log("Check service:http is failing: HTTP status 500", DEADLINE_S)
        shown = [run_command(agent, "services", "-format=json").stdout for agent in (owner, reader)]
        shown += [repr(client.registrations()), repr(client.service_report()), repr(watch.instances)]
        assert BODY not in "".join([*shown, owner.log(), reader.log()])

        server.status = 302
        count = len(server.requests)
        eventually(lambda: len(server.requests) > count + 2, DEADLINE_S, "the check has met the redirect")
        assert set(server.requests) == {("/health", "t"), ("/moved", "t")}
        server.status = 200
        client.deregister_service("tcp")
        wait_states(watch, {"http": "passing"})


def test_heartbeats_and_maintenance_reach_another_agent(launch):
    owner = start_registry(launch, "a")
    with connect(owner) as client, connect(launch.serfmp("b", join=[owner])) as other:
        watch = other.watch_service("Web", passing=False)
        assert client.register_service({"name": "web", "check": {"ttl": "1h"}}) == "web"
        wait_states(watch, {"web": "failing"})
        client.heartbeat("web", "warning", "slow")
        wait_states(watch, {"web": "warning"})
        client.begin_maintenance("web", "new index")
        wait_states(watch, {"web": "draining"})
        check = RegisteredCheck("service:web", "Service 'web' check", "ttl", "warning", "slow", "", 3600.0)
        expected = RegisteredService("web", "web", 0, "", (), {}, (1, 1), {}, (check,), "new index", is_held=False)
        assert client.registrations() == (expected,)
        client.end_maintenance("web")
        client.heartbeat("service:web")
        wait_states(watch, {"web": "passing"})
        client.register_service({"name": "web", "check": {"ttl": "200ms", "remove_after": "200ms"}})
        wait_states(watch, {})
        owner.wait_log("Check service:web is critical: no heartbeat for 0.2s", DEADLINE_S)


def test_refusals_say_why_and_leave_the_connection_usable(launch):
    agent = start_registry(launch, "a", "-service=db:1")
    with connect(agent) as client, connect(launch.serfmp("b")) as plain:
        client.register_service({"name": "two", "checks": [{"ttl": "1h"}, {"ttl": "2h"}]})
        client.register_service({"name": "none"})
        for service, reason in [
            ({"name": "web", "prot": 80}, "did you mean"),
            ({"name": "web", "check": {"run": "true"}}, "cannot run commands or read files"),
            ({"name": "web", "tags": [b"x"]}, "tags"),
            ({"name": "web", "meta": {"a": "\udcff"}}, "meta"),
            ({"name": "web", "port": 2**63}, "port"),
            ({"name": "web", "check": {"ttl": float("nan")}}, "ttl"),
            ({"name": "web", "port": 1, "check": {"http": "/", "headers": {"a": b"\xff"}}}, "headers"),
            ({"name": "db"}, "in the agent's configuration"),
        ]:
            with pytest.raises(AgentError, match=f"(?is)^(?!internal).*{reason}"):
                client.register_service(service)
        for arguments, reason in [
            (["web"], "^unknown check"),
            (["none"], "does not accept heartbeats"),
            (["two"], "specify one of service:two:1, service:two:2"),
            (["service:two:1", "fine"], "invalid state 'fine'"),
        ]:
            with pytest.raises(AgentError, match=reason):
                client.heartbeat(*arguments)
        assert [row.id for row in client.registrations()] == ["none", "two"]
        for call in plain.registrations, lambda: plain.register("web"):
            with pytest.raises(AgentError, match="set registration = true"):
                call()


@pytest.mark.linux
@pytest.mark.parametrize("hold_s", [2.0, pytest.param(max(LEASE, RESTORED_TIME) + 3, marks=pytest.mark.release)])
def test_another_agent_sees_no_gap_while_the_agent_or_a_process_restarts(launch, hold_s):
    # With the timing of a LAN, a restart on a busy machine is over before the node counts as failed.
    reader = launch.serfmp("b", profile="lan")
    owner = start_registry(launch, "a", "-profile=lan", join=[reader])
    with connect(owner) as client, connect(reader) as other, web_server(owner.bind.host) as server:
        port = server.server_port
        client.register_service({"name": "web", "id": "plain"})
        client.register_service({"name": "web", "id": "ttl", "check": {"ttl": "5m", "initial": "passing"}})
        client.register_service({"name": "web", "id": "http", "port": port, "check": {"http": "/", "every": "200ms"}})
        held = client.register("web", id="held", port=port, check={"tcp": True})
        watch = other.watch_service("web", passing=False)
        passing = dict.fromkeys(["held", "http", "plain", "ttl"], "passing")
        wait_states(watch, passing)
        watch.wait(0)

        def is_checked_again():
            count = len(server.requests)
            eventually(lambda: len(server.requests) > count + 1, DEADLINE_S, "the check runs")
            return eventually(lambda: held.error is None, DEADLINE_S, "the program is connected")

        for role in "rpc", "detector", "gossip", "worker":
            (pid,) = owner.pids_by_role()[role]
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: owner.pids_by_role().get(role, (pid,)) != (pid,), DEADLINE_S, f"a new {role}")  # noqa: B023
            assert is_checked_again()
        holds_throughout(lambda: states(watch) == passing, hold_s, "all instances pass")
        for number in signal.SIGTERM, signal.SIGKILL:
            owner.signal(number)
            owner.wait_exit(DEADLINE_S)
            owner = restart(launch, owner)
            assert is_checked_again()
        holds_throughout(lambda: states(watch) == passing, hold_s, "all instances pass")
        assert not watch.wait(0), "the list has changed"

        held.close()
        server.status = 500
        wait_states(watch, {"http": "failing", "plain": "passing", "ttl": "passing"})


def test_the_file_of_0_3_0_opens_as_after_a_reboot(launch, tmp_path):
    (tmp_path / "a/state").mkdir(mode=0o700, parents=True)
    shutil.copyfile(ROOT / "tests/data/registrations-0.3.0/registrations", tmp_path / "a/state/registrations")
    agent = start_registry(launch, "a", directory=tmp_path / "a")
    checks = (
        RegisteredCheck("beat", "Beat", "ttl", "critical", "", "from cron", 30.0),
        RegisteredCheck("service:web-1:2", "Service 'Web' check", "http", "critical", "", "", 0.0),
    )
    addresses = {"wan": ("127.0.0.3", 2)}
    web = RegisteredService(
        "web-1", "Web", 1, "127.0.0.2", ("v2",), {"zone": "a"}, (3, 2), addresses, checks, "why", is_held=False
    )
    with connect(agent) as client:
        assert client.registrations() == (web,)
    for id in "unchecked", "held":
        agent.wait_log(f"Removed instance {id}: the host rebooted", DEADLINE_S)
    agent.wait_log("Check service:web-1:2 is failing: connect to 127.0.0.2:1", DEADLINE_S)


@pytest.mark.interop
def test_serf_passes_registrations_on_and_logs_no_warning(launch):
    serf = launch.serf("serf", profile="lan")
    owner = start_registry(launch, "a", join=[serf], profile="lan")
    with connect(owner) as client, connect(launch.serfmp("b", join=[serf], profile="lan")) as other:
        watch = other.watch_service("web")
        with client.register("web", port=80, tags=["v2"], meta={"noise": Random(1).randbytes(4000).hex()}):
            wait_states(watch, {"web:80": "passing"})
            eventually(lambda: "svc-record" in serf.members()["a"].tags, DEADLINE_S, "Serf has the tag")
        wait_states(watch, {})
    refused = run_command(owner, "services", "register", "web", f"-rpc-addr={serf.options.rpc}")
    assert (refused.returncode, refused.stderr) == (1, "This is a Serf agent, which does not support registration\n")
    assert [line for line in serf.log().splitlines() if "[WARN]" in line or "[ERR]" in line] == []
