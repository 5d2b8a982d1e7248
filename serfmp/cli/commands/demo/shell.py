"""Generates shell commands that connect another terminal to the demo cluster.

That terminal may have a different working directory and no active virtualenv.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from serfmp.cli.powershell import is_called_by_powershell
from serfmp.text.quoting import shell_line


def prepare_terminal(address: str) -> tuple[str, list[str]]:
    """Return (command name, shell setup lines) to run serfmp against the agent at `address` in another terminal."""
    started = Path(os.environ.get("SERFMP_PROGRAM", sys.argv[0]))
    program = shell_line(*([str(started.absolute())] if started.stem == "serfmp" else [sys.executable, "-m", "serfmp"]))
    if is_called_by_powershell(sys.argv[1:]):
        return "serfmp", [f'$env:SERF_RPC_ADDR = "{address}"', f"function serfmp {{ & {program} @args }}"]
    shell = os.environ.get("SHELL", "")
    if "COMSPEC" in os.environ and not shell:  # cmd, whose macros work only at its prompt
        return program, [f'set "SERF_RPC_ADDR={address}"']
    if shell.endswith("csh"):
        return "serfmp", [f"setenv SERF_RPC_ADDR {address}", f"alias serfmp {shell_line(program)}"]
    # The commands that serfmp itself suggests need this name, too. zsh ignores an alias within the same paste.
    naming = f"alias serfmp={shell_line(program)}" if shell.endswith("fish") else f'serfmp() {{ {program} "$@"; }}'
    return "serfmp", [f"export SERF_RPC_ADDR={address}", naming]
