"""`exec:` seeds: the forms of outputs, the limits of a command, and who may name one."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from serfmp.agent.config_changes import describe_needing_restart
from serfmp.config.settings import AgentConfig
from serfmp.errors import UserError
from serfmp.io.gossip.seed_commands import ADDRESSES_LIMIT, parse_output, run_seed_command
from serfmp.wire.join_address import describe_seed, shared_form
from tests.harness import Launcher, RpcError, eventually
from tests.harness.agents import ROOT

SEEDS = ["10.0.0.1", "[fd00::2]:7000", "web3.example.com"]


@pytest.mark.parametrize(
    "form",
    [
        "{} {} {}\n",
        "{}\t{}\nNone\t{}\n",
        "{};{}, {}",
        "\ufeff# web\r\n{0}\r\n\r\n{1}\r\n{0}\r\n{2} # new\r\n",
        '[\n  ["{}", null],\n  ["{}", "{}"]\n]\n',
        '"{}"\n"{}"\n\x1b[0;32m"{}"\x1b[0m\n',
    ],
)
def test_the_usual_outputs_give_the_same_seeds(form: str) -> None:
    assert parse_output(form.format(*SEEDS).encode()) == (SEEDS, [])


@pytest.mark.parametrize(
    "line",
    ["WARNING: an update is available", "exec:reboot", "[exec:reboot]", "srv:a.b", "10.0.1", "10.0.0.2/24", "a:99999"],
)
def test_a_line_with_anything_else_is_skipped(line: str) -> None:
    seeds, (fault,) = parse_output(f"10.0.0.1\n{line}\n".encode())
    assert seeds == ["10.0.0.1"]
    assert fault.startswith("line 2 ")


def test_messages_and_members_do_not_get_the_arguments() -> None:
    for seed in ("exec:discover key=hidden", "exec:KEY=hidden discover"):
        assert "hidden" not in describe_seed(seed) + shared_form(seed)
        (change,) = describe_needing_restart(AgentConfig("one"), AgentConfig("one", retry_join=(seed,)))
        assert "hidden" not in change
    assert shared_form("exec:list web") != shared_form("exec:list db")


@pytest.mark.integration
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("echo 127.0.0.1; echo no credentials >&2; exit 3", "failed with exit code 3: no credentials"),
        ("true", "printed no addresses"),
        ("""echo '{"ip": "127.0.0.1"}'""", "printed no addresses: line 1"),
        ("yes 127.0.0.1", "printed more than"),
        ("yes >&2", "printed more than"),
    ],
)
def test_a_failure_has_its_reason(line: str, reason: str) -> None:
    with pytest.raises(UserError, match=reason):
        run_seed_command(f"exec:{line}", 7946)


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        "echo unrecognized: --token=own4Made7Sesame >&2; exit 2",
        "echo unrecognized: --token $FROM_VARIABLE; exit 2",
        "f() { echo unrecognized: $2 >&2; exit 2; }; f --password own4Made7Sesame",
        "echo unrecognized password=own4Made7Sesame",
    ],
)
def test_a_failure_does_not_repeat_the_credentials(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FROM_VARIABLE", "own4Made7Sesame")
    with pytest.raises(UserError, match=r"unrecognized.*\(secret\)") as raised:
        run_seed_command(f"exec:{line}", 7946)
    assert "Sesame" not in str(raised.value)


@pytest.mark.integration
def test_a_long_list_is_sampled() -> None:
    seeds = run_seed_command("exec:seq -f 127.0.0.%g 200", 7000).seeds
    assert len(set(seeds)) == ADDRESSES_LIMIT
    assert set(seeds) < {f"127.0.0.{number}:7000" for number in range(1, 201)}


def read_pid(file: Path) -> int:
    return int(eventually(lambda: file.exists() and file.read_text().strip(), 30, "the command has started"))


def wait_until_gone(pid: int) -> None:
    def is_gone() -> bool:
        try:
            return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(is_gone, 30, "the command has ended")


@pytest.mark.integration
def test_a_command_that_hangs_is_killed_with_its_children(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="timed out after 1 s"):
        run_seed_command(f"exec:sleep 300 & echo $! > {tmp_path}/pid; wait", 7946, seconds=1)
    wait_until_gone(read_pid(tmp_path / "pid"))


@pytest.mark.integration
def test_a_command_that_hangs_neither_delays_nor_outlives_the_agent(launch: Launcher, tmp_path: Path) -> None:
    agent = launch.serfmp("one", extra=[f"-retry-join=exec:echo $$ > {tmp_path}/pid; exec sleep 300"])
    pid = read_pid(tmp_path / "pid")
    launch.serfmp("two", join=[agent])
    agent.wait_statuses({"one": "alive", "two": "alive"}, 20)
    agent.leave()
    wait_until_gone(pid)


@pytest.mark.integration
def test_the_command_runs_anew_and_only_in_the_agent(launch: Launcher, tmp_path: Path) -> None:
    listed = tmp_path / "seeds"
    seed = f"exec:cat {listed} && : hidden && test -z $IN_DOCTOR"
    agent = launch.serfmp("new", extra=[f"-retry-join={seed}"])
    agent.wait_log("Failed to resolve exec:cat ...: the command failed with exit code 1", 30)
    listed.write_text(str(launch.serfmp("seed").bind))
    agent.wait_statuses({"new": "alive", "seed": "alive"}, 30)
    assert "hidden" not in agent.log()

    # The doctor reads the statistics, which follow the members within a second.
    eventually(lambda: "exec_error" not in agent.client().stats()["serf"], 30, "the command's error is gone")
    eventually(lambda: "exec_seeds" in agent.client().stats()["serf"], 30, "the command's addresses are known")
    doctor = ["env", "IN_DOCTOR=1", sys.executable, "-m", "serfmp", "doctor", f"-rpc-addr={agent.options.rpc}"]
    done = subprocess.run(doctor, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert "tried 1 seed by TCP: it answered" in done.stdout, done.stdout

    for address in (f"exec:touch {tmp_path}/ran", f"x/[exec:cd {tmp_path}; touch ran]", seed, f"[{seed}]"):
        with pytest.raises(RpcError):
            agent.join(address)
    assert not (tmp_path / "ran").exists()
