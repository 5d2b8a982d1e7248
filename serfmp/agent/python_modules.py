"""Finds the Python handlers of a configuration. Each module is imported by a process of its own, all at once.

Those processes (`serfmp.handlers.inspector`) only report what decorators have declared. The options are checked here,
as those of handler objects. Nothing but `Inspection.wait` blocks.
"""

import json
import os
import re
import selectors
import socket
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import structs

from serfmp.bound import Bound
from serfmp.config.abilities import validate_limits
from serfmp.config.features import python_calls, validate_value_handlers
from serfmp.config.handlers import HANDLERS_LIMIT, parse_object
from serfmp.config.settings import AgentConfig
from serfmp.errors import UserError, system_error_text
from serfmp.model.handler_specs import HandlerSpec, PythonCall
from serfmp.system.children import INTERPRETER_VARIABLES, interpreter_command
from serfmp.system.commands import own_environment
from serfmp.system.scripts import Group, Spawner, open_channel
from serfmp.wire.host_protocol import VERSION

MODULES_LIMIT: Final[Annotated[int, Bound("the start or the reload fails", process="supervisor")]] = 64
"""Maximum number of modules with Python handlers."""

CODE_LIMIT: Final[Annotated[int, Bound("the start or the reload fails", process="supervisor", memory="it * 4")]] = (
    2 * 1024 * 1024
)
"""Maximum number of bytes of the options and the compressed source text of all Python handlers."""

START_TIME: Final = 5.0
"""Seconds beyond `import_timeout` after which a process is killed that has not ended by itself."""


class _Found(msgspec.Struct):
    place: str
    entry: str
    """The handler object, as JSON."""
    function: str
    """How a host finds the function. A handler object can name only a variable of the module."""
    origin: str
    """The same for one function in all processes that import it."""
    declared: str
    """Filters and options, for comparisons."""
    is_own: bool
    """Whether the searched module has declared it, and not one that it imports."""
    fault: str
    """Why the function cannot be reached; empty if it can."""


class _Report(msgspec.Struct):
    errors: list[str]
    handlers: list[_Found] = []
    code: str = ""
    """In hexadecimal digits."""


class _Inspector(msgspec.Struct):
    module: str
    group: Group
    received: bytearray


class Inspection:
    """The imports for one configuration. The constructor starts them, or raises `UserError`.

    Call `read` for each of `sockets` that is readable, and `finish` when all have ended, or after `seconds`.
    """

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        self._searched = [module for entry in config.python_handlers for module in _expand(entry)]
        """The modules whose decorated functions are handlers."""
        functions: dict[str, list[str]] = {module: [] for module in self._searched}
        for call in python_calls(config):
            functions.setdefault(call.module, []).append(call.function)
        if len(functions) > MODULES_LIMIT:
            advice = "let one module import the handlers of others"
            raise UserError(f"{len(functions)} modules have Python handlers, the maximum is {MODULES_LIMIT}; {advice}")
        self.seconds = config.import_timeout + START_TIME
        self.sockets: dict[socket.socket, _Inspector] = {}
        self._size = 0
        try:
            for module, names in functions.items():
                self._start(module, names)
        except (OSError, ValueError) as error:
            self._close()
            reason = system_error_text(error) if isinstance(error, OSError) else error
            raise UserError(f"Cannot start Python to import handlers: {reason}") from None

    def read(self, channel: socket.socket) -> bool:
        """Read from one of `sockets`. Return whether its import has ended."""
        received = self.sockets[channel].received
        try:
            data = channel.recv(256 * 1024)
        except OSError:
            return True
        received += data
        self._size += len(data)
        return not data or self._size > 2 * CODE_LIMIT or bool(_find_report(received))

    def wait(self) -> AgentConfig:
        """Wait for all imports, and `finish`. This is for the start, when no supervisor collects processes yet."""
        until = time.monotonic() + self.seconds
        try:
            with selectors.DefaultSelector() as selector:
                for channel in self.sockets:
                    selector.register(channel, selectors.EVENT_READ, channel)
                while selector.get_map() and (ready := selector.select(until - time.monotonic())):
                    for key, _ in ready:
                        if self.read(key.data):
                            selector.unregister(key.data)
        except BaseException:
            self._close()
            raise
        config = self.finish()
        for inspector in self.sockets.values():
            inspector.group.wait()
        return config

    def finish(self) -> AgentConfig:
        """End the processes. Return the configuration with their handlers, or raise `UserError` with all mistakes."""
        self._close()
        if self._size > 2 * CODE_LIMIT:
            raise UserError(f"The Python handlers have more than {CODE_LIMIT} bytes; install their code as a package")
        reports = {one.module: self._decode(one) for one in self.sockets.values()}
        faults = [error for report in reports.values() for error in report.errors]
        specs = (*self._config.handlers, *self._parse(reports, faults))
        if len(specs) > HANDLERS_LIMIT:
            faults.append(f"{len(specs)} handlers are more than the maximum of {HANDLERS_LIMIT}")
        if faults:
            raise UserError("\n".join(f"Invalid Python handler: {fault}" for fault in dict.fromkeys(faults)))
        code = {module: bytes.fromhex(report.code) for module, report in reports.items()}
        config = structs.replace(self._config, handlers=specs, python_code=code)
        validate_value_handlers(config)
        return config

    def _start(self, module: str, functions: list[str]) -> None:
        command = interpreter_command("serfmp.handlers.inspector", VERSION)
        command += [str(self._config.import_timeout), module, *functions]
        environment = {os.fsencode(name): os.fsencode(text) for name, text in INTERPRETER_VARIABLES.items()}
        environment.update(own_environment())
        with closing(Spawner()) as spawner, Path(os.devnull).open("wb") as null, ExitStack() as on_error:
            ours, theirs = open_channel()
            on_error.enter_context(ours)
            try:
                descriptors = (theirs, null.fileno(), null.fileno())
                group = spawner.spawn(command, environment, descriptors, raises_oom_score=False)
            finally:
                os.close(theirs)
            on_error.pop_all()
        self.sockets[ours] = _Inspector(module, group, bytearray())

    def _close(self) -> None:
        """Kill the processes. The supervisor collects them as it does any child."""
        for channel, inspector in self.sockets.items():
            inspector.group.kill()
            channel.close()

    def _decode(self, inspector: _Inspector) -> _Report:
        with suppress(ValueError, msgspec.ValidationError):
            return msgspec.convert(json.loads(_find_report(inspector.received)), _Report)
        text = inspector.received.decode(errors="replace")
        frame = re.search(r'File "([^<].*)", line (\d+) in <module>', text)
        if text.startswith("Timeout"):
            seconds = self._config.import_timeout
            reason = f"takes more than {seconds:g} s; move slow work into the handler, or raise import_timeout"
        elif crash := re.match(r"(?:Fatal Python error|Windows fatal exception): ([^\r\n]*)", text):
            reason = f"crashed: {crash[1].lower()}"
        else:
            reason = "ended its process, or was stopped"
        return _Report([f"{f'{frame[1]}:{frame[2]}' if frame else inspector.module}: the import {reason}"])

    def _parse(self, reports: dict[str, _Report], faults: list[str]) -> list[HandlerSpec]:
        """Return the decorated handlers, and add their mistakes to `faults`."""
        specs = []
        places = {spec.name: "event_handlers" for spec in self._config.handlers}
        for module, found in self._choose(reports, faults):
            try:
                spec = parse_object(json.loads(found.entry))
                validate_limits([spec])
            except UserError as error:
                faults += [f"{found.place}: {line.lstrip('.')}" for line in str(error).split("\n")]
                continue
            if spec.name in places:
                other = places[spec.name]
                faults.append(f"{found.place}: the name '{spec.name}' is also used in {other}; set name=")
            places[spec.name] = found.place
            specs.append(structs.replace(spec, action=PythonCall(module, found.function)))
        return specs

    def _choose(self, reports: dict[str, _Report], faults: list[str]) -> list[tuple[str, _Found]]:
        """Return each marked function once, with the module that its hosts import. Several may have reported it."""
        chosen: dict[str, tuple[str, _Found]] = {}
        for module in self._searched:
            if not (reports[module].handlers or reports[module].errors):
                faults.append(f"{module}: it has no handler; decorate a function, for example with @user_event")
            for found in reports[module].handlers:
                if found.fault:
                    faults.append(f"{found.place}: {found.fault}")
                    continue
                _, first = chosen.setdefault(found.origin, (module, found))
                if first.declared != found.declared:
                    advice = "decorate it in one module, and call it from a new handler in the other"
                    faults.append(f"{found.place}: this function has other decorators in {first.place}; {advice}")
                elif found.is_own and not first.is_own:
                    chosen[found.origin] = module, found
        return list(chosen.values())


def _find_report(received: bytearray) -> bytearray:
    """Return the last line if it is a report. On Windows, `faulthandler` also writes of faults that are handled."""
    line = received[received.rfind(b"\n", 0, -1) + 1 :] if received.endswith(b"\n") else bytearray()
    return line if line.startswith(b"{") else bytearray()


def _expand(entry: str) -> list[str]:
    """Return the modules for a value of `handlers`. A directory that is no package stands for its files."""
    if not entry:
        raise UserError("Invalid Python handler: a value of 'handlers' is empty; give a file, a directory or a module")
    path = Path(entry)
    try:
        if not path.is_dir() or (path / "__init__.py").exists():
            return [entry]
        files = sorted(str(file) for file in path.iterdir() if file.suffix == ".py" and file.name[0] not in "._")
    except OSError as error:
        raise UserError(f"Invalid Python handler: {entry}: {system_error_text(error)}") from None
    return files
