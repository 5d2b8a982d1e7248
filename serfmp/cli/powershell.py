"""Rejoins flags that PowerShell has split: it passes `-node=a.b` as `-node=a` and `.b`, but `--node=a.b` whole."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import click

from serfmp.cli.command import Command, Group, arguments_of
from serfmp.cli.mistakes import warn

_WITHOUT_DOTS: Final = frozenset(
    {"format", "log-level", "profile", "sort", "state", "line-ends", "start-method", "pid", "expect", "encrypt"}
)
"""String flags whose value never contains a dot: a fixed word, an integer or an encryption key."""


def read_as_typed(command: Command, args: list[str]) -> list[str]:
    """If run from PowerShell, rejoin the flag values that it split at a dot. Warn about each affected flag."""
    if "PSModulePath" not in os.environ:
        return args
    joined, names = rejoin_flags(command, args)
    if names and is_called_by_powershell(args):
        for name in names:
            warn(f"rejoined the value of -{name}, which PowerShell splits at a dot; write --{name}=VALUE instead")
        return joined
    for name in names:
        warn(f"if PowerShell split the value of -{name} at a dot, write --{name}=VALUE instead")
    return args


def rejoin_flags(command: Command, args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the arguments as they were probably typed into PowerShell, and the names of the rejoined flags."""
    joined: list[str] = []
    names = []
    for number, word in enumerate(args):
        cut = re.fullmatch(r"-(\w[\w-]*)=([^.:\s]*)", joined[-1]) if joined and "--" not in joined else None
        if (
            cut
            and cut[1] in command.flags
            and _continues(command.flags[cut[1]], cut[2], word)
            and not _lacks_argument(command, [*joined, *args[number + 1 :]])
        ):
            names.append(cut[1])
            joined[-1] += word
        else:
            joined.append(word)
    return joined, names


def is_called_by_powershell(args: list[str]) -> bool:
    """Return whether PowerShell ran this command.

    This inspects the parent processes. Testing the `PSModulePath` variable would not work: other shells have it too.
    """
    import psutil

    with suppress(psutil.Error):
        for parent in psutil.Process().parents():
            if parent.name().lower().startswith(("pwsh", "powershell")):
                return True
            is_launcher = parent.cmdline()[-len(args) :] == args  # such as serfmp.exe or sudo
            if not is_launcher:
                break
    return False


def _lacks_argument(command: Command, args: Sequence[str]) -> bool:
    words = command.split(args).words
    operation, words = command.find_operation(words) if isinstance(command, Group) else (command, words)
    needs_one = command.of_serf and not command.usage.endswith("[options]")  # Serf's commands check it themselves
    return len(words) < sum(argument.required or needs_one for argument in arguments_of(operation or command))


def _continues(option: click.Option, value: str, word: str) -> bool:
    """Return whether `word` could be the rest of a flag's `value`, split off by PowerShell at a dot."""
    if option.type.name in {"boolean", "integer"} or option.opts[0][1:] in _WITHOUT_DOTS:
        return False
    if re.fullmatch(r"\d+[a-z]?", option.metavar or ""):  # a duration, a count or a percentage
        return bool(re.match(r"\.\d", word)) and not value[-1:].isalpha()
    is_path = re.match(r"\.\.?(?:[/\\]|$)", word)
    return word.startswith(".") and (not is_path or value[-1:] in "=/\\")
