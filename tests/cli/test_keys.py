"""`keys` beside a real agent."""

import base64
import json

from tests.harness.commands import run_command


def test_a_list_that_does_not_fit_a_response_has_a_warning(launch, tmp_path):
    keys = [base64.b64encode(bytes([number]) * 32).decode() for number in range(10)]
    (tmp_path / "keyring.json").write_text(json.dumps(keys))
    (tmp_path / "agent.json").write_text('{"packet_size": 548}')
    agent = launch.serfmp(
        "one", extra=[f"-keyring-file={tmp_path}/keyring.json", f"-config-file={tmp_path}/agent.json"]
    )
    done = run_command(agent, "keys", "-list")
    shown = [key for key in keys if key in done.stdout]
    assert done.returncode == 0
    assert done.stderr == f"Warning: one: truncated key list response, showing first {len(shown)} of 10 keys\n"
