"""`serfmp completion`: prints a script with which the shell completes commands, flags, values and names.

The script is click's. At each completion it runs `serfmp` with the command line in the environment, and `main` calls
`complete`. Names of members, services and keys are requested from the agent that the `-rpc-…` flags name.
"""

from __future__ import annotations

import re
from contextlib import suppress
from glob import glob
from typing import TYPE_CHECKING, Final

import click
from click.shell_completion import CompletionItem, get_completion_class

from serfmp.cli.catalog import COMMANDS, COMPLETION_VARIABLE, load_command
from serfmp.cli.flags import Options, Subcommand, UsageError, command
from serfmp.cli.output import say
from serfmp.errors import SerfmpError, UserError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from click.shell_completion import ShellComplete

    from serfmp.client import Client

SHELLS: Final = ("bash", "zsh", "fish")

WORDS: Final = {"completion": SHELLS, "config": ("show",), "help": (*COMMANDS, "rpc")}
"""Words that commands expect."""

MEMBER_COMMANDS: Final = frozenset({"force-leave", "rtt", "why"})
"""Commands that expect names of members."""

REQUEST_LIMIT_S: Final = 1.0
"""Seconds to wait for names from the agent."""

_SAFE_NAME: Final = r"[\w.][\w.:@+/-]*"
"""Other names are not offered: bash would run the command in `$(reboot)` when it completes that name."""


@command(
    "completion bash|zsh|fish",
    Options,
    examples=['eval "$(serfmp completion bash)"', "serfmp completion fish | source"],
)
def run(_options: Options, words: list[str]) -> None:
    """Print a script with which the shell completes commands, flags, members, services and keys. Load it as below, or
    save it where the shell looks for such scripts: /etc/bash_completion.d/serfmp, _serfmp in a directory of $fpath, or
    ~/.config/fish/completions/serfmp.fish.
    """
    if len(words) != 1 or words[0] not in SHELLS:
        raise UsageError("The shell must be given: bash, zsh or fish.")
    say(_protocol(words[0]).source())


def complete(shell: str) -> None:
    """Print what can follow on the command line that the shell passes in the environment."""
    protocol = _protocol(shell)
    before, typed = protocol.get_completion_args()
    # bash splits words at "=" and ":", and completes only the last part.
    words: list[str] = []
    for word in [*before, typed]:
        if words and (word in {"=", ":"} or words[-1].endswith(("=", ":"))):
            words[-1] += word
        else:
            words.append(word)
    hidden = len(words[-1]) - (0 if typed in {"=", ":"} else len(typed))
    for item in suggest(words[:-1], words[-1], can_list_files=shell == "bash"):
        item.value = item.value[hidden:]
        item.help = (item.help or "").replace(",", ";")  # click's script for fish ends descriptions at a comma
        say(protocol.format_completion(item))


def _protocol(shell: str) -> ShellComplete:
    found = get_completion_class(shell)
    if found is None:
        raise UserError(f"Unknown shell: {shell}")
    return found(click.Command("serfmp"), {}, "serfmp", COMPLETION_VARIABLE)


def suggest(words: Sequence[str], typed: str, *, can_list_files: bool) -> Iterable[CompletionItem[str]]:
    """Return the words that can take the place of `typed`, the beginning of the word after `words`.

    `can_list_files`: the shell itself can complete the path in `-flag=path`.
    """
    if not words:
        return [CompletionItem(name, help=COMMANDS[name]) for name in COMMANDS if name.startswith(typed)]
    if words[0] not in COMMANDS:
        return []
    target = load_command(words[0])
    flags = target.flags
    name, equals, _value = typed.partition("=")
    if typed.startswith("-") and equals:
        option, prefix = flags.get(name.lstrip("-")), f"{name}="
    elif typed.startswith("-"):
        dashes = "--" if typed.startswith("--") else "-"
        return [
            CompletionItem(dashes + flag, help=option.help)
            for flag, option in flags.items()
            if (dashes + flag).startswith(typed)
        ]
    else:
        option, prefix = flags.get(words[-1].lstrip("-")) if words[-1].startswith("-") else None, ""
    if option is None or option.is_boolean:
        values = _arguments(words[0], target, words[1:])
    elif option.shown.endswith("=path"):
        if can_list_files or not prefix:
            return [CompletionItem(typed, type="file")]
        values = glob(f"{typed.removeprefix(prefix)}*")  # noqa: PTH207  a path as typed
    else:
        known = words[1:] if prefix else words[1:-1]
        values = _ask(target, known, _member_names) if option.name == "node" else option.choices
    return [CompletionItem(prefix + value) for value in values if (prefix + value).startswith(typed)]


def _arguments(name: str, target: Subcommand[Options], words: Sequence[str]) -> Sequence[str]:
    """Return the arguments that can follow `words` in a command."""
    if name in MEMBER_COMMANDS:
        return _ask(target, words, _member_names)
    if name == "services":
        return _ask(target, words, lambda client: (instance.service for instance in client.services()))
    if name == "value":
        from serfmp.cli.value import OPERATIONS

        with suppress(UserError):
            given = target.parse(words)[1]
            if len(given) == 1 and given != ["import"]:
                return _ask(target, words, lambda client: (entry.key for entry in client.list_values()))
            return () if given else tuple(OPERATIONS)
    return WORDS.get(name, ())


def _member_names(client: Client) -> Iterable[str]:
    return (member.name for member in client.members())


def _ask(target: Subcommand[Options], words: Sequence[str], read: Callable[[Client], Iterable[str]]) -> Sequence[str]:
    """Return the names that `read` gets from the agent; none after an error."""
    from serfmp.cli.connection import RpcOptions, connected

    try:
        given, _words = target.parse(words)
        with connected(RpcOptions({**given.texts, "rpc-timeout": [f"{REQUEST_LIMIT_S}s"]})) as client:
            return sorted({name for name in read(client) if re.fullmatch(_SAFE_NAME, name)})
    except SerfmpError:
        return []
