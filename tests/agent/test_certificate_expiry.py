"""An agent whose RPC certificate expires says so, and stays in its cluster."""

import json
import re
import signal
import time
from datetime import timedelta

import pytest

from serfmp.cli.main import main
from tests.harness.certificates import Authority
from tests.harness.discovery import http_get

pytestmark = pytest.mark.integration

DEADLINE_S = 60


def test_an_agent_starts_with_an_expired_certificate_but_does_not_reload_it(launch, loopback, tmp_path, capsys):
    authority, metrics = Authority(tmp_path / "tls"), loopback.endpoint()
    cert, key = authority.issue("agent", ends=timedelta(hours=-1))
    flags = [f"-rpc-tls-cert={cert}", f"-rpc-tls-key={key}"]
    assert main(["agent", "-check", "-bind=127.0.0.1", *flags]) == 1
    assert "expired on" in capsys.readouterr().out

    def read_hours_left():
        page = http_get(metrics, "/metrics").body.decode()
        (expiry,) = re.findall(r"^serfmp_rpc_certificate_expiry_timestamp_seconds (\d+)$", page, re.MULTILINE)
        return round((int(expiry) - time.time()) / 3600)

    peer = launch.serfmp("peer")
    agent = launch.serfmp("one", join=[peer], extra=[*flags, f"-metrics-addr={metrics}"], wait=False)
    peer.wait_statuses({"peer": "alive", "one": "alive"}, DEADLINE_S)
    agent.wait_log("[ERR] agent.ipc: The RPC certificate (rpc_tls_cert) expired on", DEADLINE_S)
    assert read_hours_left() == -1
    agent.signal(signal.SIGHUP)
    agent.wait_log("Failed to reload configs", DEADLINE_S)

    # The period of the warnings begins while the agent runs.
    authority.issue("agent", ends=timedelta(days=14, seconds=2))
    agent.signal(signal.SIGHUP)
    agent.wait_log("[WARN] agent.ipc: The RPC certificate (rpc_tls_cert) expires in 13 days", DEADLINE_S)
    assert read_hours_left() == 14 * 24


def test_the_doctor_notices_renewed_files_and_a_reload_keeps_the_client_ca(launch, tmp_path, capsys):
    authority, clients = Authority(tmp_path / "tls"), Authority(tmp_path / "tls", "clients")
    cert, key = authority.issue("agent", ends=timedelta(hours=-1))
    settings, control = tmp_path / "ca.toml", tmp_path / "c"
    settings.write_text(f'rpc_tls_ca = "{clients.ca}"')
    flags = [f"-rpc-tls-cert={cert}", f"-rpc-tls-key={key}", f"-config-file={settings}", f"-control-socket={control}"]
    agent = launch.serfmp("one", extra=flags, wait=False)
    agent.wait_log("The RPC certificate (rpc_tls_cert) expired on", DEADLINE_S)

    def run(*words):
        code = main([*words, f"-rpc-addr=unix://{control}"])
        return code, capsys.readouterr().out

    def diagnose():
        (found,) = (
            one for one in json.loads(run("doctor", "-format=json")[1])["findings"] if one["check"] == "rpc-tls"
        )
        return f"{found['status']}: {found['advice']}"

    authority.issue("agent")
    assert diagnose().startswith("warning: the agent still serves 'CN=agent'")
    assert run("reload")[0] == 0
    assert diagnose() == "ok: "
    Authority(tmp_path / "tls", "clients")
    assert diagnose().startswith(f"warning: the agent still uses an earlier version of '{clients.ca}'")
    settings.write_text("# empty")
    code, output = run("reload")
    assert (code, "rpc_tls_ca was removed" in output) == (1, True)
