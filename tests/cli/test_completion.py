"""Shell completion: the scripts are valid, and bash completes with its own."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from serfmp.cli.commands.completion import SHELLS, suggest
from serfmp.cli.main import main
from tests.harness import Launcher
from tests.harness.commands import complete_in_bash

needs_bash: Final = pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")


@pytest.mark.integration
@pytest.mark.parametrize("shell", SHELLS)
def test_the_script_is_valid_in_its_shell(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["completion", shell]) == 0
    script = capsys.readouterr().out
    assert f"{shell}_complete" in script
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    done = subprocess.run([shell, "-n"], input=script, capture_output=True, check=False, text=True, timeout=30)
    assert (done.returncode, done.stderr) == (0, "")


def test_zsh_and_fish_get_whole_words(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def suggested(*words: str) -> list[str]:
        return [item.value for item in suggest(words[:-1], words[-1], can_list_files=False)]

    monkeypatch.chdir(tmp_path)
    Path("c.json").touch()
    assert suggested("members", "-format=j") == ["-format=json", "-format=jsonl"]
    assert suggested("members", "--rpc-a") == ["--rpc-addr", "--rpc-auth", "--rpc-auth-file"]
    assert suggested("agent", "-config-file=c") == ["-config-file=c.json"]
    assert suggested("agent", "-rpc-addr=127.0.0.1:1", "-node=") == []
    assert suggested("value", "-format", "json", "s") == ["set", "status"]
    assert suggested("value", "-wait", "de") == ["delete"]
    assert suggested("value", "set", "key", "") == []
    assert suggested("handlers", "") == ["run", "cancel", "clear"]
    assert suggested("config", "") == ["show"]
    assert suggested("members", "-nope", "-status", "f") == ["failed"]
    assert suggested("unknown", "") == []


def test_zsh_and_fish_get_paths_that_lead_into_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def suggested(path: str) -> list[str]:
        items = suggest(["render"], f"-config={path}", can_list_files=False)
        return [item.value.removeprefix("-config=") for item in items]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("etc[1]").mkdir()
    Path("etc[1]/a.toml").touch()
    Path("etc[1]/.a.lock").touch()
    assert suggested("e") == ["etc[1]/", "etc[1]/a.toml"]
    assert suggested("etc[1]/") == ["etc[1]/a.toml"]
    assert suggested("etc[1]/.") == ["etc[1]/.a.lock"]
    assert suggested("~/etc[1]/a") == [f"{tmp_path}/etc[1]/a.toml"]
    assert suggested("missing/") == []


@pytest.mark.integration
@needs_bash
def test_bash_completes_commands_flags_values_and_members(launch: Launcher) -> None:
    agent = launch.serfmp("alpha")
    address = str(agent.options.rpc)
    host, port = address.split(":")
    environment = {**os.environ, "SERF_RPC_ADDR": "127.0.0.1:1"}
    # bash splits words at "=" and ":".
    for line, expected in {
        "re": ["reachability", "reload", "render"],
        "members -rpc-a": ["-rpc-addr", "-rpc-auth", "-rpc-auth-file"],
        "members -format = c": ["csv"],
        "members --format c": ["csv"],
        "agent -profile =": ["lan", "local", "wan"],
        "completion ''": ["bash", "fish", "zsh"],
        "help me": ["members"],
        "agent -config-file = pyproj": ["(files)"],
        f"why -rpc-addr = {host} : {port} al": ["alpha"],
        f"why --rpc-addr {host} : {port} al": ["alpha"],
        f"query -rpc-addr = {host} : {port} -node = ''": ["alpha"],
        f"rollout -rpc-addr = {host} : {port} -skip = al": ["alpha"],
        "why al": [],
    }.items():
        assert complete_in_bash(f"serfmp {line}", environment) == expected, line
