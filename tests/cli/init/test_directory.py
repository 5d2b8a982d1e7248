"""`serfmp init -dir`, with real agents as seeds. tests/cli/init/test_hosts.py has the unit."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import Agent, Launcher, LoopbackAllocator
from tests.harness.agents import ROOT
from tests.harness.commands import SERFMP, run_command

pytestmark = pytest.mark.integration

KEY = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="
OTHER_KEY = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s="

Init = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture(scope="module")
def seed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with LoopbackAllocator() as loopback, Launcher(tmp_path_factory.mktemp("agents"), loopback) as launch:
        yield launch.serfmp("seed", extra=[f"-encrypt={KEY}"])


@pytest.fixture
def site(tmp_path: Path) -> Path:
    return tmp_path / "new" / "site"


@pytest.fixture
def init(site: Path, loopback: LoopbackAllocator) -> Init:
    address = loopback.address()
    own = [f"-dir={site}", f"-bind={loopback.endpoint(address)}", f"-rpc-addr={loopback.endpoint(address)}"]

    def run(*flags: str, key: str = "") -> subprocess.CompletedProcess[str]:
        words = [
            sys.executable,
            "-m",
            "serfmp",
            "init",
            "-format=json",
            *own,
            *flags,
            *(["-key-file=-"] if key else []),
        ]
        return subprocess.run(words, input=key, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)

    return run


def result_of(done: subprocess.CompletedProcess[str], code: int = 0) -> Any:
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def read_all(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_the_files_are_private_and_never_overwritten(init: Init, site: Path) -> None:
    first = result_of(init("-orchestration", "-tag=role=web"))
    written = read_all(site)
    assert first["changed"]
    assert set(map(Path, first["written"])) == written.keys()
    assert {path.stat().st_mode & 0o777 for path in written} == {0o600}
    assert shlex.split(first["start_command"]) == ["serfmp", "agent", f"-config-dir={site}"]
    assert "-orchestration" in shlex.split(first["join_command"])

    second = result_of(init("-orchestration", "-tag=role=web"))
    of_the_moment = {key: second[key] for key in ("findings", "verdict")}  # the doctor measures the host
    assert second == first | of_the_moment | {"changed": False, "written": []}
    for refused, reason in [
        (init("-tag=role=db"), "cluster.toml:"),
        (init("-registration"), "registration is not set"),
        (init(key=OTHER_KEY), "a different key"),
        (init("-join=127.0.0.1:1", key=OTHER_KEY), f"remove {site}/cluster.toml and the directory {site}/state"),
    ]:
        assert (refused.returncode, refused.stdout) == (1, "")
        assert reason in refused.stderr
    assert read_all(site) == written


def test_a_lost_keyring_is_not_replaced_by_a_new_key(init: Init) -> None:
    keyring = Path(result_of(init())["keyring_file"])
    keyring.unlink()
    assert "is missing" in init().stderr
    assert result_of(init(key=KEY))["written"] == [str(keyring)]
    assert json.loads(keyring.read_text()) == [KEY]


@pytest.mark.parametrize(
    ("flags", "key", "reason"),
    [
        ([], OTHER_KEY, "key mismatch"),
        ([], "", "-join requires the cluster's key"),
        ([f"-key-file={KEY}"], "", "not the key"),
        (["-node=seed"], KEY, "is also named 'seed'"),
        (["-rpc-addr={rpc}"], KEY, "address already in use"),
        (["-profile=fast"], KEY, "Unknown profile"),
    ],
)
def test_a_refused_host_gets_no_file(
    init: Init, site: Path, seed: Agent, flags: list[str], key: str, reason: str
) -> None:
    done = init(f"-join={seed.bind}", *(flag.format(rpc=seed.options.rpc) for flag in flags), key=key)
    assert done.returncode == 1
    assert reason in done.stderr
    assert KEY not in done.stdout + done.stderr
    assert not site.parent.exists()


def test_a_silent_seed_is_an_error_but_the_files_stay(init: Init, loopback: LoopbackAllocator) -> None:
    result = result_of(init(f"-join={loopback.endpoint(loopback.address())}", key=KEY), code=2)
    assert result["verdict"].startswith("1 error (seeds)")
    assert all(Path(path).exists() for path in result["written"])


@pytest.mark.smoke
def test_an_agent_joins_with_the_written_files(init: Init, site: Path, seed: Agent, launch: Launcher) -> None:
    result_of(init(f"-join=exec:echo {seed.bind}", "-tag=role=web", key=json.dumps([KEY])))
    launch.serfmp("new", extra=[f"-config-dir={site}"])
    seed.wait_statuses({"seed": "alive", "new": "alive"}, 30)
    assert seed.members()["new"].tags == {"role": "web"}


def test_init_and_errors_name_the_flag_for_a_control_socket_that_commands_do_not_find(
    launch: Launcher, loopback: LoopbackAllocator, tmp_path_factory: pytest.TempPathFactory
) -> None:
    site = tmp_path_factory.mktemp("s")  # a short path, for the socket
    flag = f"-rpc-addr=unix://{site}/control"
    addresses = [f"-bind={loopback.endpoint()}", f"-rpc-addr={loopback.endpoint()}"]
    words = [*SERFMP, "init", f"-dir={site}", "-control-socket", *addresses]
    assert flag in subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=60, check=True).stdout
    agent = launch.serfmp("one", extra=[f"-control-socket={site}/control"])
    refused = run_command(agent, "tags", "-set=a=b")
    assert (refused.returncode, flag in refused.stdout, "sudo" in refused.stdout) == (1, True, False)
    assert "-rpc-addr=unix://" in run_command(agent, "doctor").stdout.splitlines()[-1]
    assert run_command(agent, "tags", flag, "-set=a=b").returncode == 0
