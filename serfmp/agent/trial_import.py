"""Imports a handler module in a separate process (`serfmp.handlers.inspector`), started like a handler process."""

import json
import os
import re
import socket
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import msgspec

from serfmp.model.run_policy import NO_LIMITS, Limits
from serfmp.system.children import interpreter_command
from serfmp.system.commands import require_directory_and_program
from serfmp.system.scripts import Spawner, open_channel
from serfmp.wire.handler_protocol import VERSION


class Surroundings(msgspec.Struct, frozen=True):
    """The environment variables, working directory and resource limits under which a handler's module is imported."""

    variables: frozenset[tuple[bytes, bytes]]
    directory: str
    limits: Limits = NO_LIMITS


class Request(msgspec.Struct, frozen=True):
    """The parameters that are passed to the trial import process."""

    module: str
    seconds: float
    base: str
    """The directory against which relative paths are resolved."""
    search_path: tuple[str, ...]
    functions: list[str]
    """The functions that the configuration refers to."""
    is_search: bool
    """Whether to search the module for decorated handlers, and report them with its source code.

    Otherwise, the trial only checks that the module imports and that `functions` can be called.
    """
    reads_options: bool
    """Whether to return a decorator's literal `env`, `env_file` or `cwd` options, if any, instead of importing."""


class Found(msgspec.Struct):
    """A decorated handler function that a trial import discovered."""

    place: str
    entry: str
    """The handler's definition as JSON, in the form that a configuration file uses."""
    function: str
    """How a handler process finds the function: its variable name in the module, or `@` plus the handler's name."""
    origin: str
    """The handler's file and position, such as `/app/hooks.py#2`, for detecting duplicates."""
    declared: str
    """The decorators' filters and options, used to detect conflicting declarations."""
    is_own: bool
    """Whether the inspected module declared the handler itself, rather than importing it."""
    fault: str
    """Why the handler cannot be called; empty if it can."""
    is_left_out: bool = False
    """Whether the handler is skipped because it is defined in another module and was not imported by name."""


class Report(msgspec.Struct):
    """The result of an import."""

    errors: list[str]
    handlers: list[Found] = []
    code: str = ""
    """The handler module's compressed source code, as returned by `Code.pack`, in hexadecimal."""
    directory: str = ""
    has_raised: bool = False
    """Whether the import raised an exception."""
    options: str = ""
    """The `env`, `env_file` and `cwd` options found in a decorator's source, as JSON.

    If set, the import was skipped and must be retried with these options.
    """


class TrialImport:
    """A subprocess that test-imports a handler module. The owner must call `close`.

    The constructor starts the process, and may raise `OSError` or `ValueError`.
    """

    def __init__(self, request: Request, interpreter: str, surroundings: Surroundings) -> None:
        self.request = request
        self.surroundings = surroundings
        self.received = bytearray()
        self._interpreter = interpreter
        self._has_exited = False
        command = interpreter_command("serfmp.handlers.inspector", VERSION, interpreter)
        command.append(json.dumps(msgspec.structs.asdict(request)))
        self.socket = self._spawn(command, dict(surroundings.variables))

    def read(self) -> bool:
        """Read from `socket`. Return whether the import has finished."""
        try:
            data = self.socket.recv(256 * 1024)
        except OSError:
            data = b""
        self.received += data
        self._has_exited = not data
        return not data or bool(self._find_report())

    def close(self) -> None:
        """Kill the import's process group and close the socket. The supervisor reaps the process like any child."""
        if self.socket.fileno() >= 0:
            self.group.kill()
            self.socket.close()

    def report(self) -> Report:
        """Return the process's report. If it sent none, return a report with an error that explains why."""
        with suppress(ValueError, msgspec.ValidationError):
            return msgspec.convert(json.loads(self._find_report()), Report)
        text = self.received.decode(errors="replace")
        frame = re.search(r'File "([^<].*)", line (\d+) in <module>', text)
        if text.startswith("Timeout"):
            seconds = self.request.seconds
            reason = f"timed out after {seconds:g} s; move slow work into the handler, or raise import_timeout"
        elif crash := re.match(r"(?:Fatal Python error|Windows fatal exception): ([^\r\n]*)", text):
            reason = f"crashed: {crash[1].lower()}"
        elif not self._has_exited:  # once it runs, the process reports a timeout itself
            reason = f"timed out after {self.request.seconds:g} s, before Python had started; raise import_timeout"
        else:
            reason = "exited or was killed"
            if self._interpreter:
                reason += f"; check that {self._interpreter} is Python 3.11 or later, with serfmp installed"
        return Report([f"{f'{frame[1]}:{frame[2]}' if frame else self.request.module}: the import {reason}"])

    def _spawn(self, command: list[str], environment: Mapping[bytes, bytes]) -> socket.socket:
        limits, directory = self.surroundings.limits, self.surroundings.directory
        require_directory_and_program(command, environment.get(b"PATH", b""), directory)
        with closing(Spawner()) as spawner, Path(os.devnull).open("wb") as null, ExitStack() as on_error:
            ours, theirs = open_channel()
            on_error.enter_context(ours)
            try:
                descriptors = (theirs, null.fileno(), null.fileno())
                self.group = spawner.spawn(
                    command, environment, descriptors, limits=limits, directory=directory, raises_oom_score=False
                )
            finally:
                os.close(theirs)
            on_error.pop_all()
        return ours

    def _find_report(self) -> bytearray:
        """Return the JSON report from the last output line, if any.

        On Windows, `faulthandler` output may precede it.
        """
        received = self.received
        line = received[received.rfind(b"\n", 0, -1) + 1 :] if received.endswith(b"\n") else bytearray()
        return line if line.startswith(b"{") else bytearray()
