"""Standard output that is closed, full, or without a reader: every command does its work and reports its result."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

import pytest

from serfmp.cli.catalog import COMMANDS
from tests.harness import Agent, Launcher, LoopbackAllocator, eventually

ROOT: Final = Path(__file__).parents[2]
DEADLINE_S: Final = 60

KEY: Final = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="

ACTIONS: Final = {"agent", "drain", "event", "force-leave", "join", "keys", "query", "reload", "render", "rollout"} | {
    "containers",
    "init",
    "tags",
    "undrain",
}

RUNS: Final[dict[str, tuple[tuple[str, ...], ...]]] = {
    "agent": (("-check",),),
    "bus": ((),),
    "completion": (("bash",),),
    "config": (("show",),),
    "containers": ((),),
    "doctor": (("-format=jsonl",),),
    "drain": ((),),
    "event": (("deploy", "v1"),),
    "force-leave": ((),),
    "handlers": (("-format=table",), ("run", "exit 3")),
    "help": (("members",),),
    "info": ((),),
    "init": (("-h",),),
    "join": (("127.0.0.1:1",),),
    "keygen": ((),),
    "keys": (("-list",), (f"-install={KEY}",)),
    "members": ((), ("-format=csv",), ("-format=xml",)),
    "query": (("load",), ("-format=jsonl", "load"), ("-expect=all", "-format=jsonl", "bad")),
    "reachability": ((),),
    "reload": ((),),
    "render": ((),),
    "rollout": (("load", "-dry-run"),),
    "rtt": (("one", "one"),),
    "services": ((),),
    "tags": (("-set", "a=b"), ("-list",)),
    "top": (("-once",),),
    "undrain": ((),),
    "uptime": ((),),
    "value": (("set", "a", "b"), ("list", "-format=json")),
    "version": ((),),
    "why": (("unknown",),),
}
"""Words of runs that end by themselves. `leave` and `monitor` have tests of their own."""


@pytest.fixture(scope="module")
def one(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with LoopbackAllocator() as loopback, Launcher(tmp_path_factory.mktemp("agents"), loopback) as launch:
        # Without a tag, `tags -list` would print nothing.
        flags = [f"-encrypt={KEY}", "-tag=role=web", "-orchestration", f"-state-dir={tmp_path_factory.mktemp('state')}"]
        yield launch.serfmp("one", handlers=["query:load=echo 0.5", "query:bad=exit 3"], extra=flags)


def start(agent: Agent, words: tuple[str, ...], stdout: str) -> subprocess.Popen[str]:
    """Start a command whose stdout is `kept`, `closed`, `full`, or a pipe whose reader has `gone`."""
    target: int | IO[str] = subprocess.DEVNULL
    if stdout == "full":
        target = open("/dev/full", "w")  # noqa: PTH123, SIM115  closed below
    elif stdout == "gone":
        reader, target = os.pipe()
        os.close(reader)
    shell = ["/bin/sh", "-c", f'exec "$@" {">&-" if stdout == "closed" else ""}', "sh"]
    process = subprocess.Popen(
        [*shell, sys.executable, "-m", "serfmp", *words],
        stdin=subprocess.DEVNULL,
        stdout=target,
        stderr=subprocess.PIPE,
        cwd=ROOT,
        # Without a buffer, writing fails instead of flushing.
        env={
            **os.environ,
            "PYTHONUNBUFFERED": "1" if stdout == "gone" else "",
            "SERF_RPC_ADDR": str(agent.options.rpc),
        },
        text=True,
    )
    if not isinstance(target, int):
        target.close()
    elif target >= 0:
        os.close(target)
    return process


def end(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Exit code and stderr."""
    _, errors = process.communicate(timeout=DEADLINE_S)
    return process.returncode, errors


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.parametrize("words", [(name, *words) for name, runs in RUNS.items() for words in runs], ids=" ".join)
def test_the_exit_code_is_that_of_the_action(one: Agent, words: tuple[str, ...]) -> None:
    kept, closed, full, gone = map(end, [start(one, words, stdout) for stdout in ("kept", "closed", "full", "gone")])
    assert closed == kept
    assert gone == kept
    code = kept[0] if words[0] in ACTIONS or {"run", "set"} & set(words) else 1
    assert full == (code, f"{kept[1]}Error writing the output: No space left on device\n")


def test_every_command_is_tested() -> None:
    assert RUNS.keys() | {"demo", "leave", "monitor"} == COMMANDS.keys()


@pytest.mark.integration
@pytest.mark.parametrize("stdout", ["closed", "full", "gone"])
def test_an_agent_leaves_though_the_command_cannot_print(launch: Launcher, stdout: str) -> None:
    agent = launch.serfmp("one")
    code, errors = end(start(agent, ("leave",), stdout))
    assert (code, "Traceback" in errors) == (0, False)
    assert agent.wait_exit(DEADLINE_S) == 0


@pytest.mark.integration
@pytest.mark.parametrize("words", [("monitor", "-log-level=debug"), ("bus", "-follow")], ids=" ".join)
def test_commands_that_print_until_interrupted_end_with_their_output(one: Agent, words: tuple[str, ...]) -> None:
    gone, full = start(one, words, "gone"), start(one, words, "full")

    def have_ended() -> bool:
        one.client().event("deploy")
        return gone.poll() is not None and full.poll() is not None

    eventually(have_ended, DEADLINE_S, f"{words} ends")
    assert end(gone) == (0, "")
    assert end(full) == (1, "Error writing the output: No space left on device\n")


@pytest.mark.integration
@pytest.mark.parametrize("words", [("members", "-watch"), ("bus", "-follow")], ids=" ".join)
def test_commands_that_print_until_interrupted_can_be_interrupted_in_the_background(
    one: Agent, words: tuple[str, ...]
) -> None:
    ignoring = ["/bin/sh", "-c", """trap '' INT; exec "$@" """, "sh", sys.executable, "-m", "serfmp"]
    command = [*ignoring, *words, f"-rpc-addr={one.options.rpc}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        process.send_signal(signal.SIGINT)
        process.stdout.read()
        assert process.wait(DEADLINE_S) == 1
