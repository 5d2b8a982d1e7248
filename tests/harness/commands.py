"""Runs commands of serfmp or serf against an agent."""

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.harness.agents import Agent

SERFMP: Final = (sys.executable, "-m", "serfmp")
SERF: Final = ("serf",)

LIMIT_S: Final = 60.0
"""Maximum seconds of a command."""

ROOT: Final = Path(__file__).parents[2]


def run_command(
    agent: Agent, *words: str, program: Sequence[str] = (), timeout_s: float = LIMIT_S
) -> "subprocess.CompletedProcess[str]":
    """Run a command against an agent, with `program` or the command line of the agent's kind."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
    return subprocess.run(
        [*(program or (SERFMP if agent.kind == "serfmp" else SERF)), *words],
        capture_output=True,
        check=False,
        cwd=ROOT,
        env={**inherited, "SERF_RPC_ADDR": str(agent.options.rpc)},
        text=True,
        timeout=timeout_s,
    )


def complete_in_bash(line: str, environment: Mapping[str, str], directory: Path = ROOT) -> list[str]:
    """Return the completions that bash offers for the last word of the line; `(files)` if it offers files.

    Words must be separated as in `COMP_WORDS`: also before and after `=` and `:`.
    """
    with tempfile.TemporaryDirectory() as programs:
        program = Path(programs, "serfmp")
        program.write_text(f'#!/bin/sh\nPYTHONPATH={shlex.quote(str(ROOT))} exec {shlex.join(SERFMP)} "$@"\n')
        program.chmod(0o755)
        script = f"""
compopt() {{ [ "$2" != default ] || echo "(files)"; }}
PATH={programs}:$PATH
eval "$(serfmp completion bash)"
COMP_WORDS=({line})
COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
_serfmp_completion serfmp
printf '%s\\n' "${{COMPREPLY[@]}}"
"""
        command = ["bash", "--norc", "-c", script]
        done = subprocess.run(
            command, capture_output=True, check=True, cwd=directory, env=environment, text=True, timeout=60
        )
    assert done.stderr == ""
    return sorted(done.stdout.split())
