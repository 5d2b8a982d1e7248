"""`serfmp completion`: prints a script with which the shell completes commands, flags, values and names.

click generates the script, which calls back into this module with the command line in the environment. The module
works out which flag or argument is being typed, and asks its `shell_complete` for candidates. click's own lookup does
not know Serf's syntax, and would import every command.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import click
from click.shell_completion import CompletionItem, ShellComplete, get_completion_class

from serfmp.cli.catalog import COMMANDS, COMPLETION_VARIABLE, load_command
from serfmp.cli.command import Command, Group, arguments_of, describe
from serfmp.cli.flags import ANY_PATH, UsageError, is_boolean, offer
from serfmp.cli.output import say
from serfmp.errors import UserError

SHELLS: Final = ("bash", "zsh", "fish")


@click.command(
    "completion",
    cls=Command,
    usage="bash|zsh|fish",
    examples=['eval "$(serfmp completion bash)"', "serfmp completion fish | source"],
)
@click.argument("words", nargs=-1, shell_complete=offer(SHELLS))
def run(words: tuple[str, ...]) -> None:
    """Print a shell completion script for commands, flags, members, services and keys. Load it as shown below, or
    install it as /etc/bash_completion.d/serfmp, _serfmp in a directory of $fpath, or
    ~/.config/fish/completions/serfmp.fish.
    """
    if COMPLETION_VARIABLE in os.environ:
        _complete(os.environ[COMPLETION_VARIABLE].removesuffix("_complete"))
    elif len(words) == 1 and words[0] in SHELLS:
        say(_protocol(words[0]).source())
    else:
        raise UsageError("Specify a shell: bash, zsh or fish.", words=["bash"])


def _complete(shell: str) -> None:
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
    return found(click.Group(), {}, "serfmp", COMPLETION_VARIABLE)


def suggest(words: Sequence[str], typed: str, *, can_list_files: bool) -> list[CompletionItem[str]]:
    """Return the completions for `typed`, the partial word that follows `words`.

    `can_list_files`: the shell itself can complete the path in `-flag=path`.
    """
    if not words:
        return [CompletionItem(name, help=COMMANDS[name]) for name in COMMANDS if name.startswith(typed)]
    if words[0] not in COMMANDS:
        return []
    command, args = load_command(words[0]), list(words[1:])
    name, equals, value = typed.partition("=")
    if typed.startswith("-") and not equals:
        return _flag_names(command, typed)
    if typed.startswith("-"):
        option = command.flags.get(name.lstrip("-"))
        items = _values(command, args, option, value) if option else []
        if items and items[0].type == "file":
            if can_list_files:
                return [CompletionItem(typed, type="file")]
            items = [CompletionItem(path) for path in _list_paths(value)]
        return [CompletionItem(f"{name}={item.value}") for item in items]
    option = command.flags.get(args[-1].lstrip("-")) if args and args[-1].startswith("-") else None
    if option is not None and not is_boolean(option):
        return _values(command, args[:-1], option, typed)
    return _words(command, args, typed)


def _list_paths(typed: str) -> list[str]:
    """Return the paths that begin with `typed`, with a trailing slash on directories.

    `~` is expanded here, because shells do not expand it after `-flag=`.
    """
    directory, start = os.path.split(os.path.expanduser(typed))  # noqa: PTH111  `Path` would drop a last slash
    paths = []
    with suppress(OSError), os.scandir(directory or ".") as entries:
        for entry in entries:
            is_hidden = entry.name.startswith(".") and not start
            if entry.name.startswith(start) and not is_hidden:
                paths.append(os.path.join(directory, entry.name) + ("/" if entry.is_dir() else ""))  # noqa: PTH118
    if start and len(paths) == 1 and paths[0].endswith("/"):
        paths += _list_paths(paths[0])  # after a single match, zsh would end the word with a blank
    return sorted(paths)


def _flag_names(command: Command, typed: str) -> list[CompletionItem[str]]:
    dashes = "--" if typed.startswith("--") else "-"
    items = [CompletionItem(dashes + name, help=describe(option)) for name, option in command.flags.items()]
    return [item for item in items if item.value.startswith(typed)]


def _words(command: Command, args: list[str], typed: str) -> list[CompletionItem[str]]:
    """Return the completions for a positional argument after `args`: subcommand names or argument values."""
    words = command.split(args).words
    target: click.Command | None = command
    items: list[CompletionItem[str]] = []
    if isinstance(command, Group):
        if not words:
            items = [CompletionItem(name) for name in command.operation_names() if name.startswith(typed)]
        target, words = command.find_operation(words)
    for position, argument in enumerate(arguments_of(target) if target else []):
        if position == len(words) or argument.nargs == -1:
            return items + _values(command, args, argument, typed)
    return items


def _values(command: Command, args: list[str], parameter: click.Parameter, typed: str) -> list[CompletionItem[str]]:
    """Return a parameter's completions. Its completer can read the flags in `args`, such as `-rpc-addr`."""
    # Only the flags are read: the line is not finished, so its words may be too few.
    reader = click.Command(command.name, params=list(dict.fromkeys(command.flags.values())), add_help_option=False)
    context = reader.make_context(command.name, command.split(args).flags, resilient_parsing=True)
    items = parameter.shell_complete(context, typed)
    if items and items[0].value == ANY_PATH:
        return [CompletionItem(typed, type="file")]
    return [item for item in items if item.value.startswith(typed)]
