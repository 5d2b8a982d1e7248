"""The units of the package under a real systemd, with the commands of docs/guides/service.md."""

import json
import os
import shutil
from collections.abc import Iterator

import pytest

from tests.harness import eventually
from tests.harness.debian import install
from tests.harness.hosts import Host, hosts
from tests.harness.programs import require
from tests.packaging.pages import find_block

DEADLINE_S = 60.0
PAGE = "guides/service.md"
KEY = "bGFsYWxhbGFsYWxhbGFsYQ=="
AS_NOBODY = "runuser -u nobody --"

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def installed() -> Iterator[Host]:
    with hosts("web1") as (host,):
        install(host)
        yield host


@pytest.fixture
def host(installed: Host) -> Iterator[Host]:
    """Return the host with the package, as if no test had used it."""
    installed.run("""
        systemctl stop serfmp-render serfmp-containers serfmp
        rm -rf /etc/serfmp/* /var/lib/serfmp/* /etc/systemd/system/serfmp*.d
        mkdir /etc/serfmp/tasks
        systemctl daemon-reload
        journalctl --rotate --vacuum-time=1us
    """)
    yield installed
    # pytest shows this after a failure. journalctl fails if the test has not started a unit.
    print(installed.attempt("journalctl --output=short-precise --unit='serfmp*'").stdout)  # noqa: T201


def start(host: Host, **settings: object) -> None:
    # A short timeout, because a leave takes two of them.
    host.write("/etc/serfmp/agent.json", json.dumps({"broadcast_timeout": "100ms", **settings}))
    host.run("systemctl start serfmp")


def add_to_unit(host: Host, line: str) -> None:
    host.write("/etc/systemd/system/serfmp.service.d/test.conf", f"[Service]\n{line}\n")
    host.run("systemctl daemon-reload")


def show(host: Host, name: str) -> str:
    return host.run(f"systemctl show serfmp --value --property={name}").strip()


def await_log(host: Host, unit: str, text: str) -> None:
    # journalctl can fail while the journal is being written.
    eventually(lambda: text in host.attempt(f"journalctl --unit={unit}").stdout, DEADLINE_S, f"{unit} logs '{text}'")


def run_as_handler(host: Host, script: str) -> str:
    """Run a script under the unit, in an agent that has `SHELL_HANDLER`. Return its output and exit code."""
    host.write("/etc/serfmp/script", script)
    host.run("rm -f /var/lib/serfmp/output; serfmp event -coalesce=false shell")
    return eventually(lambda: host.attempt("cat /var/lib/serfmp/output").stdout, DEADLINE_S, "the handler has ended")


SHELL_HANDLER = "user:shell=cd $STATE_DIRECTORY; sh /etc/serfmp/script > new 2>&1; echo exit $? >> new; mv new output"


def test_a_restart_is_neither_a_leave_nor_a_failure_and_a_stop_is_a_leave(host: Host) -> None:
    start(host, leave_on_terminate=True)
    host.run("systemctl restart serfmp")
    host.run(f"kill -TERM {show(host, 'MainPID')}")
    eventually(lambda: (show(host, "NRestarts"), show(host, "ActiveState")) == ("1", "active"), DEADLINE_S, "it runs")
    host.run("systemctl stop serfmp")
    assert (show(host, "ExecMainStatus"), show(host, "Result")) == ("0", "success")
    assert "leave" in host.run("cat /var/lib/serfmp/snapshot")
    await_log(host, "serfmp", "requesting graceful leave")
    log = host.journal("serfmp")
    assert (log.count("stopping for a restart"), log.count("requesting graceful leave")) == (2, 1)
    assert [words for words in ("Failed with result", "Shutdown without") if words in log] == []


def test_reload_has_the_verdict_of_the_agent_whatever_its_rpc_needs(host: Host) -> None:
    add_to_unit(host, "LogsDirectory=serfmp")
    start(host, rpc_auth="token", rpc_addr="127.0.0.1:7999", runtime_dir="/var/lib/serfmp/elsewhere")
    pid = show(host, "MainPID")
    host.run("rm -r /tmp/systemd-private-*-serfmp.* /var/tmp/systemd-private-*-serfmp.*")  # as cleanups do
    host.write("/etc/serfmp/more.toml", "workers = 99")
    assert host.attempt("systemctl reload serfmp").returncode != 0
    await_log(host, "serfmp", "workers")

    host.write("/etc/serfmp/more.toml", 'tags = {color = "blue"}')
    host.run("mv /var/log/serfmp/serfmp.log /var/log/serfmp/old.log; systemctl reload serfmp")
    members = "serfmp members -rpc-addr=127.0.0.1:7999 -rpc-auth=token"
    eventually(lambda: "color=blue" in host.run(members), DEADLINE_S, "the tag is set")
    eventually(lambda: host.attempt("test -e /var/log/serfmp/serfmp.log").returncode == 0, DEADLINE_S, "a new log")
    assert (show(host, "MainPID"), show(host, "ActiveState")) == (pid, "active")
    refused = host.attempt(f"RUNTIME_DIRECTORY=/run/serfmp {AS_NOBODY} serfmp reload -pid={pid}")
    assert "permission denied" in refused.stdout + refused.stderr


def test_the_doctor_names_the_command_that_the_unit_waits_for(host: Host) -> None:
    def advice(check: str) -> list[str]:
        findings = json.loads(host.attempt("serfmp doctor -format=json").stdout)["findings"]
        return [finding["advice"] for finding in findings if finding["check"] == check]

    assert advice("rpc") == ["serfmp.service does not run: serfmp init"]
    start(host, services=["web:80"], dns_addr="0.0.0.0", tags={"color": "blue"}, event_handlers=["true"])
    host.run("serfmp tags -set color=red")
    assert advice("changes") == []
    host.write("/etc/serfmp/more.toml", 'services = ["db:5432"]')
    assert advice("changes") == ["systemctl reload serfmp"]
    host.write("/etc/serfmp/more.toml", "workers = 1")
    host.run("systemctl reload serfmp")
    assert advice("changes") == ["systemctl restart serfmp"]


def test_other_users_can_read_the_files_of_handlers_and_none_of_the_agent(host: Host) -> None:
    add_to_unit(host, "LogsDirectory=serfmp")
    host.write("/root/keyring.json", json.dumps([KEY]))
    host.write("/root/secrets.json", json.dumps({"keyring_file": "/var/lib/serfmp/keyring.json"}))
    host.run(find_block(PAGE, "install -g serfmp"))
    start(
        host,
        orchestration=True,
        registration=True,
        tags_file="/var/lib/serfmp/tags.json",
        http_addr="unix:/run/serfmp/http.sock",
        event_handlers=[SHELL_HANDLER, "value:app/=true"],
    )
    host.run("""
        serfmp keys -install=HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=
        serfmp value set app/password secret
        serfmp tags -set color=blue
    """)
    assert len(json.loads(host.run("cat /var/lib/serfmp/keyring.json"))) == 2
    assert run_as_handler(host, "touch /etc/written || touch /srv/written").endswith("exit 1\n")
    assert "Read-only file system" in host.run(f"{AS_NOBODY} cat /var/lib/serfmp/output")

    files = host.run("find /var/lib/serfmp /var/log/serfmp /run/serfmp -type f -o -type s").split()
    assert {"keyring.json", "snapshot", "tags.json", "serfmp.log", "http.sock"} < {f.rpartition("/")[2] for f in files}
    accessible = host.attempt(f"cd /; {AS_NOBODY} find {' '.join(files)} -readable -print -o -writable -print")
    assert accessible.stdout.split() == ["/var/lib/serfmp/output"]


def test_a_handler_deploys_and_reloads_nginx_without_root_as_documented(host: Host) -> None:
    require("nginx", "curl", "pkaction")
    server = "pid /run/nginx.pid; events {{}} http {{ server {{ listen 80; root /srv/site; add_header Step {}; }} }}"
    host.write("/etc/nginx/nginx.conf", "user www-data; " + server.format("before"))
    host.run("systemctl start nginx")
    start(host, event_handlers=[SHELL_HANDLER])
    host.run(find_block(PAGE, "mkdir -p /srv/site"))

    host.write("/etc/nginx/nginx.conf", "user www-data; " + server.format("after"))
    host.run("serfmp query -timeout=2s publish hello")
    page = "curl --silent --include 127.0.0.1"
    eventually(lambda: "Step: after" in host.run(page), DEADLINE_S, "nginx has reloaded")
    assert host.run(page).split()[-1] == "hello"

    host.write("/etc/nginx/nginx.conf", "wrong")
    assert run_as_handler(host, "systemctl start serfmp-task@reload-nginx").endswith("exit 1\n")
    assert run_as_handler(host, "systemctl start serfmp-task@missing").endswith("exit 1\n")
    assert run_as_handler(host, "id -un") == "serfmp\nexit 0\n"
    for command in ("systemctl stop nginx", "systemctl start serfmp-render", "systemctl stop serfmp-task@reload-nginx"):
        assert "Access denied" in run_as_handler(host, command).replace("Interactive authentication", "Access denied")


def test_with_the_override_for_handlers_they_run_as_root_and_may_compile_code(host: Host) -> None:
    host.run("""
        mkdir -p /etc/haproxy /etc/systemd/system/serfmp.service.d
        cp /usr/share/doc/serfmp/packaging/systemd/serfmp.service.d/handlers.conf /etc/systemd/system/serfmp.service.d/
        systemctl daemon-reload
    """)
    start(host, event_handlers=[SHELL_HANDLER])
    assert run_as_handler(host, "touch /etc/haproxy/written && id -un") == "root\nexit 0\n"
    host.run("systemctl reload serfmp")
    for program, arguments in (("node", "-p '6 * 7'"), ("java", "--version")):
        if shutil.which(program, path=os.defpath):
            assert run_as_handler(host, f"{program} {arguments}").endswith("exit 0\n")


def test_the_service_is_started_again_until_a_member_answers(host: Host) -> None:
    add_to_unit(host, "RestartSec=10ms")
    host.write("/etc/serfmp/join.json", '{"start_join": ["127.0.0.1:9"]}')
    assert host.attempt("systemctl start serfmp").returncode != 0
    eventually(lambda: int(show(host, "NRestarts")) > 5, DEADLINE_S, "systemd tries beyond its default limit")
    host.run("rm /etc/serfmp/join.json")
    eventually(lambda: show(host, "ActiveState") == "active", DEADLINE_S, "the agent runs")


ENGINE = """
import http.server, socketserver, threading

class Engine(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("API-Version", "1.43")
        self.end_headers()
        if "/events" in self.path:
            threading.Event().wait()
        self.wfile.write(b"[]" if "/containers" in self.path else b"OK")

    def log_message(self, *_):
        pass

socketserver.ThreadingUnixStreamServer("/run/docker.sock", Engine).serve_forever()
"""
"""A container engine without containers."""


def test_the_units_of_clients_work_with_tokens_as_documented(host: Host) -> None:
    host.run("""
        echo reads > read.token; echo registers > register.token
        install -g serfmp -m 0640 read.token register.token /etc/serfmp/
    """)
    tokens = {"read_token_file": "/etc/serfmp/read.token", "register_token_file": "/etc/serfmp/register.token"}
    start(host, rpc_auth="all", registration=True, **tokens)
    host.run(find_block(PAGE, "echo SERF_RPC_AUTH_FILE"))

    host.write("/etc/serfmp/render/render.toml", '[[template]]\nsource = "/run/source"\ndestination = "/run/members"')
    host.write("/run/source", "{{ members | length }}")
    host.run("systemctl start serfmp-render; systemctl reload serfmp-render || true")  # a reload during its start
    eventually(lambda: host.attempt("cat /run/members").stdout == "1", DEADLINE_S, "the file is written")
    host.run("systemctl reload serfmp-render")
    host.write("/run/source", "{{ members")
    assert host.attempt("systemctl reload serfmp-render").returncode != 0

    # Only a command that has authenticated can remove the instance of a container that is gone.
    instance = {"name": "gone", "port": 80, "meta": {"container_engine": "/run/docker.sock"}}
    host.write("/root/gone.json", json.dumps(instance))
    host.run("serfmp services register -rpc-auth=all -file=gone.json")
    services = "serfmp services -rpc-auth=all"
    eventually(lambda: "gone" in host.run(services), DEADLINE_S, "the instance is registered")
    host.write("/root/engine.py", ENGINE)
    host.run("systemd-run --unit=engine python3 /root/engine.py; systemctl start serfmp-containers")
    eventually(lambda: "gone" not in host.attempt(services).stdout, DEADLINE_S, "the instance is removed")
