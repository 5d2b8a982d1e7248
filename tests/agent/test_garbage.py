"""Steady work leaves no reference cycles, and a process that has grown collects those that remain."""

import json
import re
import socket
import ssl
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from serfmp.client import AgentError
from serfmp.client.rollouts import RolloutOptions, Rollouts
from tests.events.test_stopping import HOST
from tests.harness import eventually, faults
from tests.harness.agents import ROOT
from tests.harness.certificates import Authority
from tests.harness.discovery import Directory, ask_dns
from tests.harness.programs import require
from tests.harness.registering import connect

pytestmark = [pytest.mark.integration, pytest.mark.linux]

DEADLINE_S = 60.0
ROUNDS = 10
ROLES = ("supervisor", "gossip", "detector", "rpc", "worker", "discovery")

ROUTES = re.findall(r"(?m)^  (/.*):$", (ROOT / "docs/reference/openapi.yaml").read_text())
"""The endpoints that the web UI uses."""

UNREACHABLE = "127.255.255.255"
"""The broadcast address of the loopback network. A TCP connection to it fails inside `connect`."""

MODULE = """
import time
from serfmp.handlers import query, user_event

@user_event("python")
def on_event(event): print("done")

@user_event("python")
def on_event_fails(event): raise ValueError("on purpose")

@user_event("python", timeout="100ms")
def on_event_hangs(event): time.sleep(9)

@query("python")
def on_query(query): return "yes"
"""


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if self.path == "/broken" else 200)
        self.send_header("Content-Length", "40000")
        self.end_headers()
        if self.path == "/endless":
            self.rfile.read()
        else:
            self.wfile.write(b"x" * 40000)

    def log_message(self, *_):
        pass


@contextmanager
def web_server(context=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        server.handle_error = lambda *_: None  # checks hang up
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def configure(directory, port, tls_port):
    """Return settings with each kind of check and handler, which succeed, fail and time out."""
    checks = [
        *({"http": path} for path in ("/", "/broken", "/endless", f"http://localhost:{port}/")),
        *({"http": f"https://:{tls_port}/", "tls_skip_verify": skips} for skips in (True, False)),
        *({"tcp": target} for target in (True, 1, f"{UNREACHABLE}:1")),
        *({"http": f"http://{target}/"} for target in ("127.0.0.1:1", f"{UNREACHABLE}:1", f"127.0.0.1:{tls_port}")),
        *({"run": command} for command in ("echo ok", "exit 1", "exec sleep 9")),
        *({"python": f"checks:{name}"} for name in ("passes", "fails")),
    ]
    (directory / "checks.py").write_text("def passes(check): return True\ndef fails(check): raise OSError\n")
    (directory / "module.py").write_text(MODULE)
    (directory / "template").write_text("{{ values }}")
    handlers = [
        *("user:script=cat", "user:script=exit 1", "query:script=echo yes", "value=cat", "member-update=cat"),
        *("rollout:deploy=seq 1000", "rollout:broken=exit 1"),
        {"on": ["user:script"], "run": "exec sleep 9", "timeout": "100ms"},
        {"on": ["user:script"], "run": "exit 2", "retries": 1, "backoff": "10ms"},
        {"on": ["user:script"], "run": "sleep 0.2 &"},
        {"on": ["service-change"], "run": "cat"},
        {"render": {"source": str(directory / "template"), "destination": str(directory / "rendered")}},
    ]
    timing = {"every": "300ms", "timeout": "200ms"}
    services = [
        {"name": f"s{number}", "port": port, "address": "127.0.0.1", "check": check | timing}
        for number, check in enumerate(checks)
    ]
    return {"services": services, "event_handlers": handlers, "handlers": [str(directory / "module.py")], "workers": 1}


def roll_out(client, name, number, **options):
    rollouts = Rollouts(client, on_warning=print)
    return rollouts.run(rollouts.plan(name, b"v%d" % number, RolloutOptions(gate=0, **options)))


def use_web_ui(directory, rollout):
    """Request each endpoint. Waiting for the rollout to be listed also lets the other cached responses expire."""
    for path in ("/rollouts", "/rollouts?latest"):
        eventually(lambda path=path: rollout.encode() in directory.get(path).body, DEADLINE_S, path, interval_s=0.1)
    for route in ROUTES:
        if route != "/events":
            path = route.format(name=rollout if route.startswith("/rollouts") else "s0")
            eventually(lambda path=path: directory.get(path).status == 200, DEADLINE_S, path, interval_s=0.1)
    with socket.create_connection((directory.http.host, directory.http.port), DEADLINE_S) as stream:
        stream.sendall(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        with stream.makefile("rb") as lines:
            assert any(line.startswith(b"data: ") for line in lines)


def find_cycles(agent, directory, work):
    """Call `work(number)` repeatedly. Return the garbage of each process that has left some in every round."""
    work(0)
    pids = {role: found[0] for role, found in agent.pids_by_role().items() if role in ROLES}
    for pid in pids.values():
        faults.take_garbage(pid, directory)
    for number in range(1, ROUNDS + 1):
        work(number)
    garbage = {role: faults.take_garbage(pid, directory) for role, pid in pids.items()}
    # What happens only once, such as a late import, may leave a few objects.
    return {role: kinds for role, kinds in garbage.items() if max(kinds.values(), default=0) >= ROUNDS}


def work(directory, port, number):
    """Use each interface once, and wait for a new result of each check."""
    with connect(directory.agent) as client:
        before = [check.at for check in client.service_report().checks]
        for name in ("script", "python"):
            client.event(name, b"payload", coalesce=False)
            assert next(iter(client.query(name, timeout_s=DEADLINE_S))).payload.startswith(b"yes")
        client.set_value("key", b"%d" % number)
        client.tags({"round": str(number)})
        with client.register("app", port=port, address="127.0.0.1", check={"tcp": True}):
            client.members()
        with pytest.raises(AgentError):
            client.join(["127.0.0.1:1"])
        for name in ("s0.service.serf", "none.service.serf", "example.org"):
            ask_dns(directory.dns, name)
        for path in ("/v1/health/service/s0", "/v1/kv/key", "/v1/catalog/services?index=1&wait=1ms", "/none", "/"):
            directory.get(path)
        failed, deployed = roll_out(client, "broken", number), roll_out(client, "deploy", number, keep=True)
        assert (failed.outcome, deployed.outcome) == ("failed", "ok")
        Rollouts(client).abort(failed.plan.task.id)
        use_web_ui(directory, deployed.plan.task.id)

        def have_run():
            return all(check.at > at for check, at in zip(client.service_report().checks, before, strict=False))

        eventually(have_run, DEADLINE_S, "each check has run", interval_s=0.1)


def test_checks_handlers_rollouts_and_requests_leave_no_cycles(launch, loopback, tmp_path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Authority(tmp_path, "own").issue("shop", "shop.example"))
    with web_server() as port, web_server(context) as tls_port:
        (tmp_path / "agent.json").write_text(json.dumps(configure(tmp_path, port, tls_port)))
        extra = [f"-config-file={tmp_path}/agent.json", "-standalone", "-orchestration", "-registration"]
        environment = dict(faults.environment(tmp_path))
        environment["PYTHONPATH"] += f":{tmp_path}"
        directory = Directory(launch.serfmp, loopback, "one", extra=[*extra, "-state-dir=state"], env=environment)
        assert find_cycles(directory.agent, tmp_path, lambda number: work(directory, port, number)) == {}


@pytest.mark.root
def test_tasks_leave_no_cycles(launch, tmp_path):
    require("systemd-analyze")
    handlers = []
    for name, line in {"deploy": "seq 1000", "fails": "exit 1", "hangs": "exec sleep 9"}.items():
        (tmp_path / f"{name}.sh").write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / f"{name}.sh").chmod(0o755)
        event, timeout = "rollout:deploy" if name == "deploy" else f"query:{name}", "1s" if name == "hangs" else "1m"
        handlers.append({"on": [event], "task": f"{name}.sh", "timeout": timeout})
    (tmp_path / "agent.json").write_text(json.dumps({"event_handlers": handlers, "workers": 1}))
    agent = launch.serfmp(
        "one",
        prefix=["env", f"PYTHON={sys.executable}", "unshare", "--mount", "--uts", "sh", "-c", HOST, str(tmp_path)],
        extra=[f"-config-file={tmp_path}/agent.json", "-standalone", "-orchestration", "-state-dir=state"],
        env=faults.environment(tmp_path),
    )

    def run_tasks(number):
        with connect(agent) as client:
            assert roll_out(client, "deploy", number).outcome == "ok"
            for name in ("fails", "hangs"):
                assert [one.state for one in client.query_outcomes(name, timeout_s=DEADLINE_S)] == ["failed"]

    assert find_cycles(agent, tmp_path, run_tasks) == {}


def test_each_process_collects_its_garbage_when_it_has_grown(launch, loopback, tmp_path):
    options = {"extra": ["-standalone"], "handlers": ["user=true"], "env": faults.environment(tmp_path)}
    roles = Directory(launch.serfmp, loopback, "one", **options).agent.pids_by_role()
    faults.leave_large_cycles([roles[role][0] for role in ROLES], tmp_path)
    for role in ROLES:
        eventually((tmp_path / f"freed-{roles[role][0]}").exists, DEADLINE_S, f"{role} has freed the cycle")
