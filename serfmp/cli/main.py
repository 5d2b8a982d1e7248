"""The entry point of the command line: finds the command, runs it and prints its errors, as Serf does.

- `-v` or `--version` anywhere prints the version, except with a command that Serf does not have. There it is an
  unknown flag: users take it for "verbose", and the exit code 0 would mean that the command has acted.
- `-h`, `-help` or `--help` anywhere before `--` prints help to stdout, with exit code 0. Without a known command, the
  list of commands is printed to stderr, with exit code 127.
- An error follows the help, or precedes only a short form of it, so that it stays on the screen.
- Unless a command names others, exit codes are 0 or 1: the result of the action, even if its output cannot be
  written. Only commands that do nothing but print fail on a full disk. A reader that closes the pipe is no error.
- The module of a command is imported when the command runs, so that `serfmp members` does not load the agent.
"""

from __future__ import annotations

import gc
import os
import sys
from typing import TYPE_CHECKING

from serfmp.cli.catalog import COMMANDS, COMPLETION_VARIABLE, command_list, load_command
from serfmp.cli.output import OutputError, complain, flush, open_streams, say
from serfmp.errors import UserError, suggestion
from serfmp.system import find_choice_fault
from serfmp.text.escaping import visible, visible_lines

if TYPE_CHECKING:
    from typing import Final

    from serfmp.cli.flags import Options, Subcommand

ACTIONS: Final = frozenset(
    {"agent", "event", "force-leave", "join", "keys", "leave", "query", "tags"}
    | {"drain", "reload", "render", "rollout", "undrain"}
)
"""Commands that do more than print. Lost output does not change their exit code."""

_ACTION_WORDS: Final = {"handlers": {"run"}, "value": {"set", "delete", "import"}}
"""Commands that do more than print if their first argument is one of these."""

EXIT_NO_COMMAND: Final = 127

COLLECTION_THRESHOLD: Final = 200_000
"""Number of new objects after which the garbage collector runs. An answer with 10,000 members stays below it."""

_OF_SERF: Final = frozenset(
    {"agent", "event", "force-leave", "info", "join", "keygen", "keys", "leave", "members", "monitor", "query"}
    | {"reachability", "rtt", "tags", "version"}
)
"""The commands that Serf has."""

_VERSION_FLAGS: Final = frozenset({"-v", "--version"})
_HELP_FLAGS: Final = frozenset({"-h", "-help", "--help"})


def main(argv: list[str] | None = None) -> int:
    """Run the command line, by default that of this process. Return the exit code."""
    words = sys.argv[1:] if argv is None else argv
    open_streams()
    try:
        code = _dispatch(words)
    except OutputError:
        code = 0  # `flush` raises it again
    except KeyboardInterrupt:
        code = 1
    try:
        flush()
    except OutputError as error:
        if not error.is_closed:
            complain(f"Error writing the output: {error}")
            return code if _is_action(words) else 1
    return code


def _is_action(words: list[str]) -> bool:
    name, _flags, rest = _find_command(words)
    if name in _ACTION_WORDS:
        try:
            return not _ACTION_WORDS[name].isdisjoint(load_command(name).parse(rest)[1][:1])
        except UserError:
            return False
    return name in ACTIONS


def _dispatch(words: list[str]) -> int:
    if COMPLETION_VARIABLE in os.environ:
        from serfmp.cli.completion import complete

        complete(os.environ[COMPLETION_VARIABLE].removesuffix("_complete"))
        return 0
    if fault := find_choice_fault():
        complain(visible(fault))
        return 1
    before = words[: words.index("--")] if "--" in words else words
    wants_help = any(word in _HELP_FLAGS for word in before)
    name, flags, rest = _find_command(words)
    if not _VERSION_FLAGS.isdisjoint(words) and (name in _OF_SERF or name not in COMMANDS):
        name, flags = "version", []
    if wants_help and not name:
        say(command_list())
        return 0
    if name not in COMMANDS:
        complain(command_list() + "\n")
        if name:
            complain(visible(f"Unknown command: {name}{suggestion(name, COMMANDS)}"))
        return EXIT_NO_COMMAND
    command = load_command(name)
    if not gc.isenabled():
        # `__main__` has disabled the collector. It need not examine what imports created, which is never garbage.
        gc.freeze()
        if name != "agent":
            gc.set_threshold(COLLECTION_THRESHOLD)
        gc.enable()
    if wants_help:
        say(command.help_text())
        return 0
    if flags:
        complain("Invalid flags before the subcommand. If these flags are for")
        complain("the subcommand, please put them after the subcommand.\n")
        complain(command.short_help_text())
        return command.error_code
    return _run(command, [] if name == "version" else rest)


def _find_command(words: list[str]) -> tuple[str, list[str], list[str]]:
    """Return the first word that is no flag, the flags before it except for help, and the words after it."""
    for number, word in enumerate(words):
        if not word.startswith("-") or word == "-":
            return word, [flag for flag in words[:number] if flag not in _HELP_FLAGS], words[number + 1 :]
    return "", [], []


def _run(command: Subcommand[Options], words: list[str]) -> int:
    from serfmp.cli.flags import FlagError, UsageError

    report = complain if command.uses_stderr else say
    try:
        options, rest = command.parse(words)
        for text in command.warnings(words, rest):
            complain(visible(f"Warning: {text}"))
        return command.run(options, rest) or 0
    except FlagError as error:
        report(f"{command.prefix}{command.help_text()}\n")
        complain(visible_lines(str(error)))
    except UsageError as error:
        report(f"{error}\n\n{command.short_help_text()}" if str(error) else command.help_text())
    except UserError as error:
        report(command.prefix + visible_lines(str(error)))
    return command.error_code
