"""Commands name the cause of an everyday mistake, and a remedy."""

import json

import pytest

from tests.harness import eventually
from tests.harness.commands import LIMIT_S, run_command

pytestmark = [pytest.mark.integration, pytest.mark.linux]

IN_UNIT = {"INVOCATION_ID": "1", "RUNTIME_DIRECTORY": ""}


def configure(directory, *handlers):
    (directory / "a.json").write_text(json.dumps({"event_handlers": handlers}))
    return [f"-config-dir={directory}"]


def test_failed_handlers_and_wrong_selections_are_explained(launch, tmp_path):
    (tmp_path / "._a.toml").write_bytes(b"\0\5\x16\7\0\2\0\0Mac OS X        \xb0")
    handlers = [
        {"name": "ban", "on": ["user:ban,user:unban"], "run": "echo nft: Operation not permitted >&2; exit 1"},
        {"on": ["query:active"], "run": "echo inactive; exit 3", "report_errors": True},
        {"on": ["query:both"], "run": "echo progress; echo broken >&2; exit 3", "report_errors": True},
        {"on": ["query:private"], "run": "echo hidden; exit 3"},
        {"name": "sh", "on": ["query:sh"], "run": "sh"},
    ]
    agent = launch.serfmp("db1", extra=configure(tmp_path, *handlers), env=IN_UNIT)

    def run(*words):
        done = run_command(agent, *words)
        return done.stdout + done.stderr

    agent.event("unban", b"192.0.2.1")
    eventually(lambda: "use a task" in run("handlers"), LIMIT_S, "the handler has failed")
    assert "use a task" in run("doctor")
    assert "inactive" in run("query", "-summary", "active")
    assert run("query", "-summary", "both").splitlines()[1:3] == ["    broken", ""]
    assert "hidden" not in run("query", "-summary", "private")
    assert run("handlers", "-node=db1", "sh").splitlines()[1].split()[:3] == ["db1", "sh", "ok"]
    for words in (["query", "-summary"], ["query", "-timeout=100ms"], ["handlers"]):
        assert f"{words[0]} takes names, not patterns" in run(*words, "-node=db.*", "active")


def test_a_reload_and_the_end_of_a_check_warn_of_a_missing_task_and_a_name_with_a_comma(launch, tmp_path):
    flags = configure(tmp_path)
    agent = launch.serfmp("a", extra=flags)
    configure(tmp_path, {"on": ["user:ban,unban"], "task": "never-installed"})
    reloaded = run_command(agent, "reload")
    assert reloaded.returncode == 0
    assert "Warning: task 'never-installed'" in reloaded.stdout
    assert "only the name 'ban,unban'" in reloaded.stdout
    lines = run_command(agent, "agent", "-check", "-bind=127.0.0.1", *flags).stdout.splitlines()
    warnings = [line for line in lines if line.startswith("==> Warning")]
    assert any("'ban,unban'" in line for line in warnings)
    assert lines[-len(warnings) :] == warnings


def test_doctor_names_an_address_that_nobody_reaches_instead_of_the_keyring(launch, loopback, tmp_path):
    keyring, private = tmp_path / "keyring", loopback.endpoint()
    keyring.write_text('["cg8StVXbQJ0gPvMd9o7yrg=="]')
    flags = [f"-keyring-file={keyring}"]
    seed = launch.serfmp("seed", extra=flags)
    hidden = launch.serfmp("hidden", join=[seed], extra=[*flags, f"-advertise={private}"])
    findings = {
        one["check"]: one for one in json.loads(run_command(hidden, "doctor", "-format=json").stdout)["findings"]
    }
    assert f"{private.host}; behind NAT" in findings["udp back"]["advice"]
    assert findings["keys"]["status"] == "skipped"
