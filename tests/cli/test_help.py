"""Help of commands: examples that are valid, and where the flags for the connection are described."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

from serfmp.cli.catalog import COMMANDS, load_command
from serfmp.cli.commands.help import HELP_WIDTH
from serfmp.cli.main import main
from tests.harness.commands import SERFMP
from tests.manual.pages import ROOT


def printed(capsys: pytest.CaptureFixture[str], *words: str, code: int = 0) -> str:
    assert main(list(words)) == code
    shown = capsys.readouterr()
    assert shown.err == ""
    return shown.out


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_has_examples_that_it_accepts(name: str) -> None:
    assert load_command(name).examples
    for example in load_command(name).examples:
        words = shlex.split(example.removeprefix('eval "$(').partition("|")[0].removesuffix(')"'))
        assert words[:2] == ["serfmp", name]
        rest = load_command(name).split(words[2:]).words
        load_command(name).make_context(name, words[2:])  # raises for a mistake
        assert not any(word.startswith("-") for word in rest if name != "config"), "a flag behind a word"


@pytest.mark.parametrize("name", COMMANDS)
def test_each_flag_takes_one_value_as_the_syntax_of_serf_needs(name: str) -> None:
    for flag, option in load_command(name).flags.items():
        assert not option.is_flag, f"declare -{flag} with serfmp.cli.flags.switch"
        assert option.nargs == 1


@pytest.mark.parametrize("name", COMMANDS)
def test_help_of_a_command_fits_80_columns_and_names_the_page_for_rpc_flags(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    text = printed(capsys, "help", name)
    assert printed(capsys, name, "-help") == text
    assert max(map(len, text.splitlines())) <= HELP_WIDTH
    flags = {f"-{flag}" for flag in load_command(name).flags}
    assert ("serfmp help rpc" in text) == ("-rpc-timeout" in flags or name == "help")
    shown = {line.split()[0].partition("=")[0] for line in text.splitlines() if line.startswith("  -")}
    assert shown == {flag for flag in flags if name in {"agent", "init"} or not flag.startswith("-rpc-")}


def test_help_rpc_describes_each_flag_for_the_connection(capsys: pytest.CaptureFixture[str]) -> None:
    text = printed(capsys, "help", "rpc")
    flags = [flag for flag in load_command("members").flags if flag.startswith("rpc-")]
    assert len(flags) == 9
    assert all(f"\n  -{flag}" in text for flag in flags)


@pytest.mark.integration
@pytest.mark.smoke
def test_the_reference_is_current():
    command = [sys.executable, "-m", "scripts.manual.command_reference", "--check"]
    subprocess.run(command, cwd=ROOT, check=True, timeout=60)


def test_help_lists_the_commands_and_refuses_unknown_ones(capsys: pytest.CaptureFixture[str]) -> None:
    assert all(f"    {name} " in printed(capsys, "help") for name in COMMANDS)
    assert main(["help", "nosuch"]) == 1
    shown = capsys.readouterr()
    assert "Unknown command: nosuch" in shown.out + shown.err


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "error", "lines"),
    [
        ("agent -bnid=x", "flag provided but not defined: -bnid (did you mean -bind?)", 2),
        ("query -timeout=5 load", 'invalid value "5" for flag -timeout', 2),
        ("nosuch", "Unknown command: nosuch", 2),
        ("-node=a agent", "Invalid flags before the subcommand", 3),
        ("query", "A query name must be specified.", 2),
    ],
)
def test_an_error_is_followed_only_by_its_hint(words: str, error: str, lines: int) -> None:
    done = subprocess.run(
        [*SERFMP, *words.split()], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=False
    )
    assert done.returncode != 0
    assert (done.stdout.startswith(error), len(done.stdout.splitlines())) == (True, lines)
