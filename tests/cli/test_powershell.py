"""Flags that PowerShell has split at a dot, and commands that are pasted into it."""

import re
import shlex
import shutil
import subprocess

import pytest

from serfmp.cli.catalog import load_command
from serfmp.cli.powershell import rejoin_flags
from tests.harness.commands import SERFMP


def rejoin(line):
    name, *args = line.split()
    return " ".join([name, *rejoin_flags(load_command(name), args)[0]])


@pytest.mark.parametrize(
    "line",
    [
        "rollout restart -node=n1 .example.com -dry-run",
        "rollout deploy -drain=1 .5s",
        "tags -set=version=1 .2.3",
        "leave -rpc-addr=127 .0.0.1:7373",
        "query -tag=version=1 .2 ping",
        "members -rpc-addr=127 .0.0.1:7373",
        r"agent -config-file= ..\agent.toml",
    ],
)
def test_the_halves_are_joined(line):
    assert rejoin(line) == line.replace(" .", ".")


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.parametrize(
    ("script", "path"), [("{}", "absent.toml"), ("timeout 60 {}", "absent.toml"), ('sh -c "{}; :"', "absent")]
)
def test_only_flags_that_powershell_itself_has_passed_are_joined(script, path, tmp_path):
    shell = shutil.copy("/bin/sh", tmp_path / "pwsh")
    command = script.format(shlex.join([*SERFMP, "agent", "-check", "-config-file=absent", ".toml"]))
    done = subprocess.run(
        [shell, "-c", f"export PSModulePath=modules; {command} 2>&1; :"], capture_output=True, text=True, check=True
    )
    assert "PowerShell" in done.stdout
    assert set(re.findall(r"absent(?:\.toml)?", done.stdout)) == {path}


@pytest.mark.parametrize(
    "line",
    [
        "value get -format=json .env",
        "value get -wait=true .env",
        "value get -rpc-auth=secret .env",
        "query -timeout=5s .env",
        "query -tag=role=web .ping",
        "rollout deploy -parallel=2 .env",
        "rollout deploy --node=n1 .env",
        "rollout deploy -node=a.b .env",
        "rollout deploy -- -node=n1 .env",
        r"value import -prefix=app .\values.json",
    ],
)
def test_an_argument_that_begins_with_a_dot_keeps_its_meaning(line):
    assert rejoin(line) == line
