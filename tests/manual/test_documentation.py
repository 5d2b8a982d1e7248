"""The commands in the documentation work.

Blocks of shell commands that contain `serfmp` run in a prepared directory, beside a cluster of two agents. There
`serfmp agent` has the flag `-check`, because the addresses in the pages may be in use.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.examples.test_readmes import PROGRAMS
from tests.harness import Agent, Launcher
from tests.harness.commands import SERFMP
from tests.manual.pages import CERTIFICATES, CHECKOUT_GUIDES, CI, HOST_GUIDES, PAGES, ROOT, TUTORIAL, WALKS, WIREGUARD

SHELL = re.compile(
    r"^(?:\$ |\(umask|[A-Z]+=\$\(|(?:\./|scripts/|\.venv/|\S*/bin/)\S|"
    r"(?:cat|cp|curl|eval|export|for|kill|ln|mkdir|openssl|pip|pre-commit|python3|serfmp|sudo|systemctl|useradd)\s)"
)
"""How the first line of a block of commands begins."""

STREAMING = ("monitor", "bus -follow")
"""Commands that only an interrupt ends."""

QUIT_IN_TERMINAL = """
import os, pty, sys

def read(terminal):
    shown = os.read(terminal, 65536)
    if b"web1" in shown:
        os.write(terminal, b"q")
    return shown

os.environ["TERM"] = "xterm"
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
"""
"""Runs a command in a terminal, presses q when it shows the agent, and exits with its code."""

NOT_RUN_HERE = (
    # They need a host with systemd, the package or containers.
    "PYTHON=$(ls /usr/bin/python3",
    "(umask 077 && serfmp keygen | sed 's/.*/[\"&\"]/' > keyring.json)\nkubectl",
    "serfmp init",
    "systemctl disable --now serfmp",
    "scripts/build-deb",
    "serfmp containers",
    "mkdir -p /srv/site",
    "(umask 077; serfmp keygen > gossip.key)",
    "systemctl stop serfmp\nfind",
    "cat > /etc/serfmp/tasks/",
    # They need a Mac, certificates or other handlers, or run until they are interrupted.
    "/opt/homebrew/bin/python3 -m venv /opt/serfmp",
    "serfmp agent -rpc-addr=0.0.0.0:7373 -rpc-tls-cert",
    "serfmp agent -metrics-addr",
    "serfmp rollout",
    "./scripts/serfmp rollout",
    "python3 -c '",
)
"""How the blocks begin that this file leaves out. The tests of their features run most of them."""

HANDLERS = [
    {"name": "deploy", "on": ["user:deploy"], "run": "cat"},
    {"on": ["query:load"], "run": "cat /proc/loadavg"},
    {"on": ["query:check-disk"], "run": "exit 3"},
]


def list_blocks(page: Path) -> list[str]:
    """Return the blocks of commands in a page: fenced and indented ones, without prompts and output.

    Those of the examples run in `tests/examples/test_readmes.py`, those of walks in `tests/manual/test_readme.py`, and
    those of guides for a host with the package in `tests/manual/test_guides.py`.
    """
    if page.parent.name in PROGRAMS or str(page.relative_to(ROOT)) in (
        *WALKS,
        TUTORIAL,
        WIREGUARD,
        CI,
        CERTIFICATES,
        "README.md",
    ):
        return []
    if page.parent.name == "guides" and page.stem in {*HOST_GUIDES, *CHECKOUT_GUIDES}:
        return []
    text = page.read_text(encoding="utf-8")
    found = re.findall(r"^```(\w*)\n((?s:.*?))^```|((?:^ {4}.*\n)+)", text, re.MULTILINE)
    blocks = [fenced or textwrap.dedent(indented) for kind, fenced, indented in found if kind in {"", "sh", "console"}]
    prompted = [re.findall(r"^\$ (.*)", block, re.MULTILINE) for block in blocks]
    return [
        "\n".join(commands) if commands else block
        for block, commands in zip(blocks, prompted, strict=True)
        if SHELL.match(block)
    ]


def is_run_here(block: str) -> bool:
    return not block.startswith(NOT_RUN_HERE) and re.search(r"\bserfmp ", block) is not None


def prepare(directory: Path) -> dict[str, str]:
    """Create what the commands expect. Return the environment for them."""
    program = directory / "bin/serfmp"
    program.parent.mkdir()
    streaming = " | ".join(f"{command.replace(' ', '?')}*" for command in STREAMING)
    run = shlex.join(SERFMP)
    in_terminal = shlex.join([sys.executable, "-c", QUIT_IN_TERMINAL])
    program.write_text(
        "#!/bin/sh\n"
        'case "$*" in\n'
        f"agent*) shift; exec {run} agent -check $@ ;;\n"
        f"top) exec {in_terminal} {run} top ;;\n"
        f'{streaming}) timeout -s INT 2 {run} "$@"; code=$?; [ $code = 124 ] || exit $code ;;\n'
        f'*) exec {run} "$@" ;;\n'
        "esac\n"
    )
    program.chmod(0o755)
    (directory / "agent.json").write_text(json.dumps({"event_handlers": HANDLERS}))
    (directory / "config.json").write_text("{}")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
    return inherited | {"PATH": f"{program.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}


@pytest.mark.integration
@pytest.mark.parametrize(
    "page", [page for page in PAGES if any(map(is_run_here, list_blocks(page)))], ids=lambda page: page.stem
)
def test_the_commands_of_a_page_work(launch: Launcher, tmp_path: Path, page: Path) -> None:
    environment = prepare(tmp_path)
    agents: list[Agent] = []
    for name in ("web1", "web2"):
        keyring = tmp_path / f"{name}-keyring.json"
        keyring.write_text('["HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="]')
        flags = [f"-keyring-file={keyring}", f"-config-file={tmp_path}/agent.json", "-tag=role=web"]
        flags += ["-orchestration", "-registration", f"-state-dir={tmp_path}/{name}-state"]
        agents.append(launch.serfmp(name, extra=flags, join=agents))
    web1, web2 = agents
    web1.wait_statuses({"web1": "alive", "web2": "alive"}, 60)
    environment["SERF_RPC_ADDR"] = str(web1.options.rpc)
    for block in filter(is_run_here, list_blocks(page)):
        commands = re.sub(r"(?:\./)?scripts/serfmp ", "serfmp ", block)
        done = subprocess.run(
            ["sh", "-ec", commands],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
    assert not web2.has_ended


def test_each_script_that_a_command_names_exists() -> None:
    text = "\n".join(block for page in PAGES for block in list_blocks(page))
    paths = [name.replace(".", "/") for name in re.findall(r"-m (scripts[\w.]+)", text)]
    paths += re.findall(r"(?<![\w.])(?:\./)?(scripts/[\w/.-]+)", text)
    assert paths
    assert [path for path in paths if not ((ROOT / path).exists() or (ROOT / f"{path}.py").exists())] == []


def test_no_command_ends_with_a_comment_which_zsh_would_pass_as_arguments() -> None:
    blocks = [block for page in PAGES for block in list_blocks(page)]
    blocks += [block for page in PAGES for block in re.findall(r"(?ms)^```(?:sh|console)\n(.*?)^```", page.read_text())]
    without_files = re.sub(r"(?ms)<< ?'?(\w+)'?.*?^\1$", "", "\n".join(blocks))
    assert re.findall(r".*\S +# .*", without_files) == []
