"""Reloads and requests after the surroundings of an agent have changed, and the warnings about its files."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import serfmp
from serfmp.client import AgentError, Client
from tests.harness import Agent, Launcher, eventually

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


def write(path: Path, **content: Any) -> None:
    path.write_text(json.dumps(content))


def start(launch: Launcher, file: Path, *flags: str, **options: Any) -> Agent:
    return launch.serfmp("one", extra=[f"-config-file={file}", *flags], **options)


def reload(agent: Agent, *, ok: bool = True) -> list[str]:
    with Client(str(agent.options.rpc)) as client:
        result = client.reload()
    assert result.ok is ok, result.lines
    return [line.removeprefix("Reloaded: ") for line in result.lines]


def test_a_removed_directory_of_a_handler_ends_no_process(launch: Launcher, tmp_path: Path) -> None:
    (old := tmp_path / "old").mkdir()
    write(file := tmp_path / "c.json", event_handlers=[{"name": "h", "on": ["user"], "run": "true", "cwd": str(old)}])
    agent = start(launch, file)
    pids = agent.pids_by_role()
    old.rmdir()
    assert agent.client().stats()["event_handlers"] == {"user:": "h"}
    with Client(str(agent.options.rpc)) as client:
        assert [handler.name for handler in client.handlers()] == ["h"]
    assert "does not exist" in reload(agent, ok=False)[0]
    write(file, event_handlers=[{"name": "h", "on": ["user"], "run": "true", "cwd": str(tmp_path)}])
    assert reload(agent)[-1] == "handler changed: h"
    assert agent.pids_by_role() == pids


def test_a_new_rpc_process_knows_the_handlers_of_the_last_reload(launch: Launcher, tmp_path: Path) -> None:
    write(file := tmp_path / "c.json", event_handlers=["user=old"])
    agent = start(launch, file)
    write(file, event_handlers=["user=new"])
    reload(agent)
    (rpc,) = agent.pids_by_role()["rpc"]
    os.kill(rpc, signal.SIGKILL)
    agent.wait_log(f"(pid {rpc}) exited", DEADLINE_S)
    with agent.connect() as client:
        assert client.stats()["event_handlers"] == {"user:": "new"}


def test_a_reload_compares_with_the_running_values_and_prints_them_as_files_have_them(
    launch: Launcher, tmp_path: Path
) -> None:
    write(file := tmp_path / "c.json", tags={"a": "1"})
    agent = start(launch, file)
    agent.set_tags({"a": "2"})
    eventually(lambda: agent.members()["one"].tags == {"a": "2"}, DEADLINE_S, "the tag has changed")
    later = {"start_join": ["a", "b"], "heal_interval": "1m0.5s", "mdns": {"disable_ipv6": True}}
    write(file, tags={"a": "3"}, advertise="127.0.0.1:9", **later)
    changes = (
        "advertise: - → 127.0.0.1:9",
        "heal_interval: 300s → 60.5s",
        "mdns.disable_ipv6: false → true",
        'start_join: - → ["a", "b"]',
    )
    pending = [f"{change} (needs a restart, not applied)" for change in changes]
    assert reload(agent) == ["tag a: 2 → 3", *pending]
    assert reload(agent) == pending
    write(file, tags={"a": "3"})
    assert reload(agent) == ["nothing has changed"]


def test_a_reload_that_drops_the_tags_file_keeps_its_tags_until_the_restart(launch: Launcher, tmp_path: Path) -> None:
    write(tags := tmp_path / "tags", a="1")
    write(file := tmp_path / "c.json", tags_file=str(tags))
    agent = start(launch, file)
    write(file)
    assert reload(agent) == [f"tags_file: {tags} → - (needs a restart, not applied)"]
    assert agent.members()["one"].tags == {"a": "1"}


def test_a_reload_does_not_wait_forever_for_a_pipe(launch: Launcher, tmp_path: Path) -> None:
    write(file := tmp_path / "c.json")
    agent = start(launch, file)
    file.unlink()
    os.mkfifo(file)
    assert "reading it timed out after" in reload(agent, ok=False)[0]


def plant_fault(tmp_path: Path, function: str, trigger: Path) -> dict[str, str]:
    """Return an environment in which a function of the standard library raises an exception while a file exists."""
    module = function.partition(".")[0]
    (tmp_path / "sitecustomize.py").write_text(
        f"import os, {module}\n"
        f"def faulty(*arguments, original={function}):\n"
        f"    return 1 / 0 if os.path.exists({str(trigger)!r}) else original(*arguments)\n"
        f"{function} = faulty\n"
    )
    return {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(Path(serfmp.__file__).parent.parent)])}


def test_an_exception_fails_only_its_reload(launch: Launcher, tmp_path: Path) -> None:
    write(file := tmp_path / "c.json")
    agent = start(launch, file, env=plant_fault(tmp_path, "grp.getgrnam", trigger := tmp_path / "fail"))
    trigger.touch()
    write(file, monitor_group="root")
    assert reload(agent, ok=False)[0].startswith("Internal error: ZeroDivisionError")
    write(file, script_grace="1s")
    assert reload(agent) == ["script_grace: 3s → 1s"]


def test_an_exception_fails_only_its_request(launch: Launcher, tmp_path: Path) -> None:
    write(file := tmp_path / "c.json")
    agent = start(launch, file, env=plant_fault(tmp_path, "threading.active_count", trigger := tmp_path / "fail"))
    with Client(str(agent.options.rpc)) as client:
        trigger.touch()
        with pytest.raises(AgentError, match="internal error: ZeroDivisionError"):
            client.stats()
        assert [member.name for member in client.members()] == ["one"]
    agent.wait_log("Request 'stats' failed: internal error", DEADLINE_S)
    assert "starting generation" not in agent.log()


def test_the_log_file_gets_the_warnings_about_all_files(launch: Launcher, tmp_path: Path) -> None:
    (tags := tmp_path / "tags").write_text('{"a": "1", "a": "2"}')
    (file := tmp_path / "c.json").write_text("{}}")
    agent = start(launch, file, f"-tags-file={tags}", f"-log-file={(log := tmp_path / 'log')}")
    texts = [f"[WARN] agent: {path}: " for path in (file, tags)]
    eventually(lambda: all(text in log.read_text() for text in texts), DEADLINE_S, "both warnings")
    assert reload(agent)[0].startswith(f"Warning: {file}: text after")


def test_check_prints_the_warnings_about_all_files_and_succeeds(tmp_path: Path) -> None:
    (tmp_path / "tags").write_text('{"a": "1", "a": "2"}')
    (tmp_path / "variables").write_text("A=1\nno assignment\n")
    handlers = [{"run": "true", "env_file": name} for name in ("variables", "missing", "-optional")]
    (tmp_path / "c.json").write_text(json.dumps({"event_handlers": handlers, "tags_file": "tags"}) + "}")
    flags = ["-check", "-format=json", "-config-file=c.json", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"]
    done = subprocess.run(
        [sys.executable, "-m", "serfmp", "agent", *flags],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(serfmp.__file__).parent.parent), "PATH": os.defpath, "MY_TOKEN": "hidden"},
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_S,
    )
    assert json.loads(done.stdout)["tags"]["value"] == {"a": "2"}
    for text in ("Warning: c.json: ", "Warning: tags: ", "Warning: variables: ", "env_file missing: ", "MY_TOKEN"):
        assert text in done.stderr
    assert "optional" not in done.stderr


def test_withheld_variables_are_named_when_they_begin_to_be_withheld(launch: Launcher, tmp_path: Path) -> None:
    write(file := tmp_path / "c.json", event_handlers=["user=true", {"run": "true", "env": ["HOME"]}])
    agent = start(launch, file, env={"MY_TOKEN": "hidden"})
    assert "MY_TOKEN" not in agent.log()
    write(file, event_handlers=["user=true"], withhold_secrets=True)
    warning = reload(agent)[0]
    assert "MY_TOKEN" in warning
    assert "turn off withhold_secrets" in warning
    assert reload(agent) == ["nothing has changed"]
    other = launch.serfmp("two", extra=[f"-config-file={file}"], env={"MY_TOKEN": "hidden"})
    other.wait_log("MY_TOKEN", DEADLINE_S)
    assert "hidden" not in agent.log() + other.log()


def test_a_member_that_left_is_removed_after_the_tombstone_timeout(launch, tmp_path):
    (tmp_path / "c.json").write_text('{"tombstone_timeout": "1ms"}')
    agent = launch.serfmp("one", extra=[f"-config-file={tmp_path}/c.json"])
    other = launch.serfmp("two", join=[agent])
    agent.wait_statuses({"one": "alive", "two": "alive"}, 60)
    other.leave()
    agent.wait_statuses({"one": "alive"}, 60)
