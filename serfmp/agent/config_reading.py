"""Reads the configuration for a reload in a forked process, because the files may be on a hung mount.

A thread would not do: it cannot be killed, and the supervisor could no longer fork. If forking is not possible, the
supervisor reads the files itself.
"""

from __future__ import annotations

import os
import pickle
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from serfmp.agent.handler_warnings import describe_tasks
from serfmp.config.features import python_calls
from serfmp.errors import UserError
from serfmp.system.children import KILL, call_in_fork

if TYPE_CHECKING:
    from serfmp.config.settings import AgentConfig
    from serfmp.config.source import ConfigSource, GivenSettings
    from serfmp.process.loop import Loop

READ_TIME: Final = 20.0
"""Timeout in seconds for reading the configuration files. When it expires, the reload fails."""

_NO_ANSWER: Final = (
    f"Timed out after {READ_TIME:g}s reading a configuration file or a path that it refers to; check for a hung mount"
)


class Reading(NamedTuple):
    """The result of reading the configuration files."""

    notes: list[str]
    """Warnings to show, whether or not reading succeeded."""
    result: tuple[GivenSettings, AgentConfig] | UserError
    stack: str = ""
    """The traceback of an unexpected exception."""


def read_config(loop: Loop, source: ConfigSource, start_directory: str, on_read: Callable[[Reading], None]) -> None:
    """Read the files of `source`, and pass the result to `on_read`, perhaps before this returns."""
    try:
        # The supervisor reaps this process like any orphan.
        pid, reader = call_in_fork(lambda: pickle.dumps(read_here(source, start_directory)))
    except OSError:
        on_read(read_here(source, start_directory))
        return
    received = bytearray()

    def end(reading: Reading) -> None:
        timer.cancel()
        loop.remove(reader)
        os.close(reader)
        on_read(reading)

    def give_up() -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, KILL)
        end(Reading([], UserError(_NO_ANSWER)))

    def on_readable(_events: int) -> None:
        if data := os.read(reader, 64 * 1024):
            received.extend(data)
            return
        try:
            reading = pickle.loads(received)  # noqa: S301  from a copy of this process
        except (pickle.UnpicklingError, EOFError):
            reading = Reading([], UserError("The process reading the configuration was killed; try the reload again"))
        end(reading)

    timer = loop.call_later(READ_TIME, give_up)
    loop.add(reader, on_readable)


def read_here(source: ConfigSource, start_directory: str) -> Reading:
    """Read the files of `source` in this process, which blocks if they are on a hung mount."""
    notes: list[str] = []
    try:
        given = source.read()
        config = source.build(notes.append)
        given.warnings += describe_tasks(config)
        if config.python_handlers or python_calls(config):
            from serfmp.agent.python_modules import Inspection  # large, and most agents have no Python handlers

            Inspection(config, start_directory).touch_files()
    except UserError as error:
        return Reading(notes, UserError(str(error)))
    except Exception as error:  # noqa: BLE001  the agent goes on with the configuration that it has
        return Reading(notes, UserError(describe_internal_error(error)), traceback.format_exc())
    return Reading(notes, (given, config))


def describe_internal_error(error: Exception) -> str:
    """Return the error message for an unexpected exception. The message refers to the log for the traceback."""
    return f"Internal error: {type(error).__name__}: {error}; see the agent's log"
