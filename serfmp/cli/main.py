"""The entry point of the command line: finds the command, runs it and prints its errors, as Serf does.

- `-v` or `--version` anywhere prints the version. `-h`, `-help` or `--help` anywhere before `--` prints help to stdout,
  with exit code 0. Without a known command, the list of commands is printed to stderr, with exit code 127.
- An error follows the help, or precedes only a short form of it, so that it stays on the screen.
- All other exit codes are 0 or 1: the result of the action, even if its output cannot be written. Only commands that do
  nothing but print fail on a full disk. A reader that closes the pipe is no error.
- The module of a command is imported when the command runs, so that `serfmp members` does not load the agent.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from typing import TYPE_CHECKING, Final

from serfmp.cli.output import OutputError, complain, flush, open_streams, say
from serfmp.errors import UserError, suggestion
from serfmp.escaping import visible, visible_lines

if TYPE_CHECKING:
    from serfmp.cli.flags import GoCommand

COMMANDS: Final = {
    "agent": "Run an agent: one node of a cluster",
    "bus": "Print the addresses or the messages of the monitor bus",
    "completion": "Print a script with which the shell completes commands",
    "config": "Show the configuration of the running agent",
    "doctor": "Find out why an agent cannot reach its cluster",
    "event": "Send a user event to all nodes",
    "force-leave": "Change the state of a failed node to left",
    "handlers": "Show event handlers and the results of their last runs",
    "help": "Print the help of a command",
    "info": "Show name, handlers, times and queues of the agent",
    "join": "Join a cluster",
    "keygen": "Print a new gossip encryption key",
    "keys": "List, install, use and remove keys of the whole cluster",
    "leave": "Leave the cluster and stop the agent",
    "members": "List the members of the cluster",
    "monitor": "Print the agent's log and events until interrupted",
    "query": "Send a query to the cluster and print the responses",
    "reachability": "Check whether gossip reaches all nodes",
    "reload": "Read the agent's configuration files again",
    "render": "Write configuration files from the members of the cluster",
    "rtt": "Estimate the round-trip time between two nodes",
    "tags": "Change the tags of the agent's node",
    "top": "Show a live view of an agent",
    "uptime": "Print the time since the start of the agent",
    "version": "Print the version",
    "why": "Show the observations that led to a node's state",
}
"""Commands with their descriptions. Each is a module of this package, with `_` for `-`."""

ACTIONS: Final = frozenset(
    {"agent", "event", "force-leave", "join", "keys", "leave", "query", "reload", "render", "tags"}
)
"""Commands that do more than print, as does `handlers run`. Lost output does not change their exit code."""

EXIT_NO_COMMAND: Final = 127

COMPLETION_VARIABLE: Final = "_SERFMP_COMPLETE"
"""Set by the script of `serfmp completion` when the shell wants to complete a command line."""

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
            name, _flags, rest = _find_command(words)
            return code if name in ACTIONS or (name == "handlers" and "run" in rest) else 1
    return code


def command_list() -> str:
    """Return the list of commands."""
    width = max(map(len, COMMANDS))
    rows = [f"    {name:{width}}    {text}" for name, text in COMMANDS.items()]
    return "\n".join(["Usage: serfmp [--version] [--help] <command> [<args>]", "", "Available commands are:", *rows])


def load_command(name: str) -> GoCommand:
    """Import the module of a command, and return the command."""
    command: GoCommand = importlib.import_module(f"serfmp.cli.{name.replace('-', '_')}").run
    return command


def _dispatch(words: list[str]) -> int:
    if COMPLETION_VARIABLE in os.environ:
        completion = importlib.import_module("serfmp.cli.completion")
        completion.complete(os.environ[COMPLETION_VARIABLE].removesuffix("_complete"))
        return 0
    before = words[: words.index("--")] if "--" in words else words
    wants_help = any(word in _HELP_FLAGS for word in before)
    name, flags, rest = _find_command(words)
    if any(word in _VERSION_FLAGS for word in words):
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
        gc.enable()
    if wants_help:
        say(command.help_text())
        return 0
    if flags:
        complain("Invalid flags before the subcommand. If these flags are for")
        complain("the subcommand, please put them after the subcommand.\n")
        complain(command.short_help_text())
        return 1
    return _run(command, [] if name == "version" else rest)


def _find_command(words: list[str]) -> tuple[str, list[str], list[str]]:
    """Return the first word that is no flag, the flags before it except for help, and the words after it."""
    for number, word in enumerate(words):
        if not word.startswith("-") or word == "-":
            return word, [flag for flag in words[:number] if flag not in _HELP_FLAGS], words[number + 1 :]
    return "", [], []


def _run(command: GoCommand, words: list[str]) -> int:
    from serfmp.cli.flags import FlagError, UsageError

    try:
        values, rest = command.values(words)
        for text in command.warnings(words, rest):
            complain(visible(f"Warning: {text}"))
        return command.callback(values, rest) or 0
    except FlagError as error:
        say(f"{command.prefix}{command.help_text()}\n")
        complain(visible_lines(str(error)))
    except UsageError as error:
        say(f"{error}\n\n{command.short_help_text()}" if str(error) else command.help_text())
    except UserError as error:
        say(command.prefix + visible_lines(str(error)))
    return 1
