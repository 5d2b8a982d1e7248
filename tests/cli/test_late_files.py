"""The unit tries again while a file may still come, and gives up for a mistake."""

import json
import os
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

pytestmark = pytest.mark.integration

UNREADABLE = "/proc/self/mem"  # reading its first bytes fails with EIO
TOKEN = {"rpc_auth_file": "FILE"}
NEEDS_KEYS = {"bind": "0.0.0.0", "orchestration": True, "state_dir": "FILE.d", "event_handlers": ["rollout:a=true"]}
CHECK = {"services": [{"name": "web", "port": 443, "check": {"http": "https://localhost/", "tls_ca": "FILE"}}]}


def run_agent(*flags):
    return subprocess.run(
        [sys.executable, "-m", "serfmp", "agent", *flags],
        cwd=ROOT,
        env=os.environ | {"SERFMP_RESTART_ON_SIGTERM": "1"},
        capture_output=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize(
    ("settings", "content", "code"),
    [
        (TOKEN, None, 1),
        (TOKEN, "", 1),
        (TOKEN, "\n", 1),
        ({"keyring_file": "FILE"}, None, 1),
        (CHECK, "", 1),
        (None, None, 1),
        (CHECK, None, 1),
        ({"rpc_tls_cert": "FILE", "rpc_tls_key": "FILE"}, None, 1),
        ({"log_file": "FILE/log"}, None, 1),
        pytest.param({"keyring_file": UNREADABLE}, None, 1, marks=pytest.mark.linux),
        pytest.param({"tags_file": UNREADABLE}, None, 1, marks=pytest.mark.linux),
        ({"interface": "late0"}, None, 1),
        ({"advertise": "no..host"}, None, 1),
        ({"event_handlers": [{"run": "true", "cwd": "FILE"}]}, None, 1),
        ({"services": [{"name": "web", "port": 80, "check": {"run": "true", "cwd": "FILE"}}]}, None, 1),
        ({"keyring_file": "FILE", **NEEDS_KEYS}, None, 1),
        ({"keyring_file": "FILE", **NEEDS_KEYS}, "no keyring", 78),
        ({"profile": "permission denied"}, None, 78),
        ({"unknown": 1, **TOKEN}, None, 78),
        ({"keyring_file": "FILE"}, "no keyring", 78),
        ({"workers": 99}, None, 78),
    ],
)
def test_the_exit_code_tells_the_unit_whether_to_try_again(tmp_path, loopback, settings, content, code):
    file, config = tmp_path / "file", tmp_path / "agent.json"
    if content is not None:
        file.write_text(content)
    config.write_text(json.dumps(settings).replace("FILE", str(file)) if settings else "")
    flags = [f"-config-file={config}", f"-rpc-addr={loopback.endpoint()}"]
    if "bind" not in (settings or {}):
        flags.append(f"-bind={loopback.endpoint()}")
    done = run_agent(*flags)
    assert done.returncode == code, done.stdout


def test_the_unit_tries_again_while_the_key_may_be_behind_a_broken_link(tmp_path, loopback):
    (tmp_path / "secrets.json").symlink_to(tmp_path / "late")
    (tmp_path / "agent.json").write_text(json.dumps(NEEDS_KEYS).replace("FILE", str(tmp_path / "state")))
    done = run_agent(f"-config-dir={tmp_path}", f"-rpc-addr={loopback.endpoint()}")
    assert (done.returncode, b"the link is broken" in done.stdout) == (1, True)
