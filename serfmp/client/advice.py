"""Builds the commands that the CLI and `doctor` suggest, with the flags needed to reach the same agent.

When writing advice, state only known facts. The operator may run a suggested command five minutes later. If that could
do harm, say when the command is safe. For a command that must run on another host, name the host and omit the flags.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from serfmp.text.quoting import shell_line

_flags: Final[list[str]] = []
"""The connection flags of the command that this process runs."""

_FOR_CLUSTER: Final = r"serfmp (rollout(?= )|force-leave -failed)"
"""Matches suggested commands in agent and rollout messages, so that connection flags can be added."""


@contextmanager
def connecting_with(flags: Sequence[str]) -> Iterator[None]:
    """Add these connection flags to every command that is suggested within the block."""
    _flags[:] = flags
    try:
        yield
    finally:
        _flags.clear()


def suggest(command: str, *arguments: str) -> str:
    """Return the shell line for a command such as `handlers clear`, with the connection flags before its arguments."""
    return shell_line("serfmp", *command.split(), *_flags, *arguments)


def with_address(text: str, count: int = 0) -> str:
    """Add the connection flags to each `serfmp rollout` and `serfmp force-leave -failed` command in `text`.

    Pass `count=1` if `text` is a single command, whose arguments might themselves look like commands.
    """
    return re.sub(_FOR_CLUSTER, lambda found: suggest(found[1]), text, count=count)
