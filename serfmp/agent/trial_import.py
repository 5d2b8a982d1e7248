"""One import of a module by a process of its own (`serfmp.handlers.inspector`), started as a host would be."""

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
from serfmp.system.commands import require_places
from serfmp.system.scripts import Spawner, open_channel
from serfmp.wire.host_protocol import VERSION


class Surroundings(msgspec.Struct, frozen=True):
    """What an import depends on, and what can differ between the handlers of a module."""

    variables: frozenset[tuple[bytes, bytes]]
    directory: str
    limits: Limits = NO_LIMITS


class Request(msgspec.Struct, frozen=True):
    """What the process is to import."""

    module: str
    seconds: float
    base: str
    """The directory at which relative paths start."""
    search_path: tuple[str, ...]
    functions: list[str]
    """The functions that the configuration names."""
    is_search: bool
    """Whether to report handlers and code. Otherwise only errors are wanted."""
    reads_options: bool
    """Whether to report `options` instead of importing, if the source text has some."""


class Found(msgspec.Struct):
    """A decorated function."""

    place: str
    entry: str
    """The handler object, as JSON."""
    function: str
    """How a host finds the function. A handler object can name only a variable of the module."""
    origin: str
    """Identifies the function across all processes that import it."""
    declared: str
    """Filters and options, for comparisons."""
    is_own: bool
    """Whether the searched module has declared it, and not one that it imports."""
    fault: str
    """Why the function cannot be reached; empty if it can."""
    is_left_out: bool = False
    """Whether it belongs to a module that the searched one only imports."""


class Report(msgspec.Struct):
    """The result of an import."""

    errors: list[str]
    handlers: list[Found] = []
    code: str = ""
    """The packed source text, in hexadecimal digits."""
    directory: str = ""
    has_raised: bool = False
    """Whether the import has ended with an exception."""
    options: str = ""
    """The options of a decorator that change the surroundings, as JSON."""


class TrialImport:
    """A running import. The constructor raises `OSError` or `ValueError`. The owner must call `close`."""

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
        """Read from `socket`. Return whether the import has ended."""
        try:
            data = self.socket.recv(256 * 1024)
        except OSError:
            data = b""
        self.received += data
        self._has_exited = not data
        return not data or bool(self._find_report())

    def close(self) -> None:
        """Kill the process with all that it has started. The supervisor collects it as it does any child."""
        if self.socket.fileno() >= 0:
            self.group.kill()
            self.socket.close()

    def report(self) -> Report:
        """Return what the process has reported, or else why it has not."""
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
        require_places(command, environment.get(b"PATH", b""), directory)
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
        """Return the last line if it is a report. On Windows, `faulthandler` also writes of faults that are handled."""
        received = self.received
        line = received[received.rfind(b"\n", 0, -1) + 1 :] if received.endswith(b"\n") else bytearray()
        return line if line.startswith(b"{") else bytearray()
