"""The command line as it is run: refused options, help, tokens, what is imported."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.harness import Agent, Launcher, LoopbackAllocator
from tests.io.rpc.stage import RpcStage, member

pytestmark = pytest.mark.integration

ROOT: Final = Path(__file__).parent.parent.parent


@dataclass(frozen=True)
class Outcome:
    """How a command ended."""

    code: int
    stdout: str
    stderr: str


def run(words: Sequence[str], env: Mapping[str, str] | None = None) -> Outcome:
    """Run our command line."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
    done = subprocess.run(
        [sys.executable, "-m", "serfmp", *words],
        capture_output=True,
        check=False,
        cwd=ROOT,
        env={**inherited, **(env or {})},
        timeout=60,
    )
    return Outcome(done.returncode, done.stdout.decode(errors="surrogateescape"), done.stderr.decode())


@pytest.fixture(scope="module")
def alpha(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with LoopbackAllocator() as loopback, Launcher(tmp_path_factory.mktemp("agents"), loopback) as launch:
        yield launch.serfmp("alpha")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["-workers=-1"], "==> Invalid workers: -1. It must be between 1 and 64\n"),
        (["-script-grace=2h"], "==> Invalid script grace: 7200s. It must be between 0s and 3600s\n"),
        (["-script-grace=3"], '==> Error: time: missing unit in duration "3"\n'),
        (["-start-method=thread"], "==> Invalid start method: thread. Valid start methods are: [fork exec]\n"),
        (
            ["-node=a\nb"],
            "==> Invalid node name: 'a\\nb' contains control characters; choose another name with -node\n",
        ),
        (["-bind=a..b"], "==> Invalid bind address: lookup a..b: no such host\n"),
        (["-bind=:::7946"], "==> Invalid bind address: address :::7946: too many colons in address\n"),
        (["-advertise=[::1"], "==> Invalid advertise address: address [::1: missing ']' in address\n"),
        (
            ["-role=x", "-broadcast-timeout=1ms", "-profile=moon"],
            (
                "==> Deprecation warning: 'Role' has been replaced with 'Tags'\n"
                "==> Warning: 'BroadcastTimeout' is too low. Setting to 1s\n"
                "==> Unknown profile: moon\n"
            ),
        ),
    ],
)
def test_an_invalid_flag_is_an_error(words: list[str], text: str) -> None:
    done = run(["agent", *words])
    assert (done.code, done.stdout) == (1, text)
    assert all(line.startswith("Hint: ") for line in done.stderr.splitlines())


@pytest.mark.parametrize(
    ("flag", "host", "kind"),
    [
        ("advertise", "0.0.0.0", "not a host address"),
        ("advertise", "[::]", "not a host address"),
        ("advertise", "224.0.0.1", "a multicast address"),
        ("advertise", "[ff02::1]", "a multicast address"),
        ("advertise", "255.255.255.255", "a broadcast address"),
        ("advertise", "127.255.255.255", "a broadcast address"),
        ("bind", "224.0.0.1", "a multicast address"),
    ],
)
def test_an_address_that_no_host_can_have_is_refused(flag: str, host: str, kind: str) -> None:
    for check in ([], ["-check"]):
        came = run(["agent", f"-{flag}={host}", *check])
        assert came.code == 1
        assert came.stdout.startswith(f"==> Invalid {flag} address: {host.strip('[]')} is {kind}; ")


@pytest.mark.parametrize("name", ["agent", "event", "join", "leave", "members"])
@pytest.mark.parametrize("flag", ["-h", "-help", "--help"])
def test_help_of_a_command_is_on_stdout_with_exit_code_0(name: str, flag: str) -> None:
    came = run([name, "-rpc-addr=x", flag])
    assert (came.code, came.stderr) == (0, "")
    assert came.stdout.startswith(f"Usage: serfmp {name}")


def test_help_behind_two_dashes_is_a_word() -> None:
    assert run(["event", "a", "b", "--", "-h"]).stdout.startswith("Too many command line arguments.")


def test_a_token_that_is_wrong_missing_or_right() -> None:
    with RpcStage(member("n"), auth="sekrit") as stage:
        host, port = stage.address
        env = {"SERF_RPC_ADDR": f"{host}:{port}"}
        assert run(["members"], env) == Outcome(1, "Error retrieving members: Authentication required\n", "")
        for words in (["query", "load"], ["query", "-tag=role=web", "load"]):
            assert run(words, env) == Outcome(1, "Error sending query: Authentication required\n", "")
        refused = "Error connecting to Serf agent: Invalid authentication token\n"
        assert run(["members", "-rpc-auth=bad"], env) == Outcome(1, refused, "")
        row = Outcome(0, "n  127.0.0.1:7946  alive\n", "")
        assert run(["members"], {**env, "SERF_RPC_AUTH": "sekrit"}) == row
        assert run(["members", "-rpc-auth", "sekrit"], {**env, "SERF_RPC_AUTH": "bad"}) == row


@pytest.mark.parametrize(
    ("words", "code", "wanted"),
    [
        (["members", "-format=json"], 0, '"name": "alpha"'),
        (["members", "-format=nonsense"], 1, "Invalid output format"),
        (["nonsense"], 127, "Unknown command: nonsense"),
    ],
)
def test_a_program_that_ends_at_once_has_written_everything(
    alpha: Agent, tmp_path: Path, words: list[str], code: int, wanted: str
) -> None:
    # A file: what is written to one waits in a buffer.
    output = tmp_path / "output"
    environment = {**os.environ, "SERF_RPC_ADDR": str(alpha.options.rpc)}
    with output.open("wb") as file:
        done = subprocess.run(
            [sys.executable, "-m", "serfmp", *words],
            stdout=file,
            stderr=file,
            env=environment,
            check=False,
            cwd=ROOT,
            timeout=60,
        )
    assert wanted in output.read_text()
    assert done.returncode == code
