"""The process in which one Python handler runs, one call at a time (`serfmp.wire.host_protocol`).

Standard input is the socket to the worker, and both outputs are a pipe to it. The module is imported during the first
call, so that the handler's timeout and output cover the import. SIGTERM raises `Interrupted` in a call, and ends an
idle host. The host exits when the worker closes the socket.
"""

from __future__ import annotations

import faulthandler
import logging
import marshal
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from serfmp.handlers.arguments import (
    Check,
    Event,
    Interrupted,
    Member,
    MemberEvent,
    Query,
    ServiceChange,
    UserEvent,
    ValueChange,
    freeze_tags,
    to_output,
)
from serfmp.handlers.loading import Code, describe_exception
from serfmp.system.signal_mask import unblock_signal
from serfmp.wire.address import to_text
from serfmp.wire.host_protocol import IMPORT_FAILED, IS_LAST, LENGTH, MAGIC, REPLY, VERSION, Call, Setup

if TYPE_CHECKING:
    import asyncio

    from serfmp.client import Client

UPGRADED: Final = "serfmp was upgraded while the agent ran; restart the agent"

_ARGUMENTS: Final[dict[str, type[Event]]] = {
    "user": UserEvent,
    "query": Query,
    "value": ValueChange,
    "check": Check,
    "service-change": ServiceChange,
}


def take_socket() -> int:
    """Move the socket from standard input to a descriptor that programs do not inherit, and return that."""
    channel = os.dup(0)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    return channel


def run(version: int) -> int:
    """Serve calls until the worker closes the socket. Return the exit code."""
    if version != VERSION:
        sys.exit(UPGRADED)
    channel = take_socket()
    text: dict[str, Any] = {"buffering": 1, "encoding": "utf-8", "errors": "backslashreplace", "closefd": False}
    sys.stdout, sys.stderr = os.fdopen(1, "w", **text), os.fdopen(2, "w", **text)
    faulthandler.enable(all_threads=False)
    reader = os.fdopen(channel, "rb", closefd=False)

    def receive() -> Any:
        header = reader.read(LENGTH.size)
        return marshal.loads(reader.read(*LENGTH.unpack(header))) if header else None  # noqa: S302  from the worker

    if (setup := receive()) is not None:
        host = _Host(channel, setup)
        while (call := receive()) is not None and host.serve(call):
            pass
        # On Windows a thread of the worker passes the last reply on, which an exit could overtake.
        reader.read(1)
    return 0


class _Host:
    def __init__(self, channel: int, setup: Setup) -> None:
        self._module, self._name, self._code, self._address, self._token, pause, *limits = setup
        self._cpu_seconds, self._max_memory = limits
        self._channel = channel
        self._pid = os.getpid()
        self._files = {number: _identify(number) for number in (1, 2, channel)}
        self._function: Callable[[Event], object] | None = None
        self._client: Client | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_calling = False
        sys.argv[:] = [self._module]
        time.sleep(pause)
        signal.signal(signal.SIGTERM, self._on_signal)

    def serve(self, call: Call) -> bool:
        """Run the handler and reply. Return whether the host takes another call."""
        code, flags, failure, output = 0, 0, "", b""
        try:
            try:
                self._is_calling = True
                output = self._call(call)
            finally:
                self._is_calling = False
        except BaseException as error:  # noqa: BLE001  the run has failed, not the host
            code, failure = _report(error)
            if self._function is None:
                code, flags, failure = code or 1, IMPORT_FAILED | IS_LAST, f"the import {failure or 'called exit'}"
            elif isinstance(error, Interrupted | MemoryError):
                flags = IS_LAST
        if not self._clean_up():
            flags |= IS_LAST
        if os.getpid() != self._pid:  # a copy that the handler has forked
            os._exit(code)
        # Otherwise the reply could end up in a file of the handler that has got the same number.
        if _identify(self._channel) != self._files[self._channel]:
            _print("The handler has closed the descriptor through which its host talks to the agent\n")
            os._exit(1)
        reason, kept = failure.encode(errors="replace")[:255], output[max(0, len(output) - call[3]) :]
        reply = memoryview(REPLY.pack(MAGIC, code, flags, len(output), len(reason), len(kept)) + reason + kept)
        while reply:
            reply = reply[os.write(self._channel, reply) :]
        return not flags & IS_LAST

    def _call(self, call: Call) -> bytes:
        if self._cpu_seconds:
            from serfmp.system.host import allow_cpu_seconds

            allow_cpu_seconds(self._cpu_seconds)
        if self._function is None:
            code = Code(self._module, self._code)
            self._function = code.find_function(code.load(), self._name)
            self._code = b""
            # After the import, in which the module may have configured logging itself.
            logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
        event = self._make_event(call)
        returned = self._function(event)
        return to_output(event, self._wait_for(returned) if isinstance(returned, Awaitable) else returned)

    def _make_event(self, call: Call) -> Event:
        kind, _, rows, _ = call
        fields: dict[str, Any] = call[1]
        if kind not in _ARGUMENTS:
            fields["members"] = tuple(
                Member(name, to_text(ip) if len(ip) in {4, 16} else "", port, freeze_tags(tags), status, *versions)
                for name, ip, port, tags, status, versions in rows
            )
        return _ARGUMENTS.get(kind, MemberEvent)(kind=kind, _connect=self._connect, **fields)

    def _wait_for(self, awaitable: Awaitable[object]) -> object:
        """Run a coroutine. All calls share a loop, so that the handler can keep connections."""
        import asyncio

        loop = self._loop = self._loop or asyncio.new_event_loop()
        task = asyncio.ensure_future(awaitable, loop=loop)
        try:
            return loop.run_until_complete(task)
        except Interrupted:
            if not task.cancel():
                raise
            try:
                return loop.run_until_complete(task)
            except asyncio.CancelledError as error:
                raise Interrupted().with_traceback(error.__traceback__) from None

    def _connect(self) -> Client:
        if self._client is None or self._client.lost:
            from serfmp.client import Client

            tls = None
            if self._address.startswith("tls://"):
                from serfmp.client import Tls

                tls = Tls(*(os.environ.get(f"SERF_RPC_TLS_{key}", "") for key in ("CA", "CERT", "KEY", "SERVER_NAME")))
            self._client = Client(self._address, auth=self._token, tls=tls)
        return self._client

    def _clean_up(self) -> bool:
        """Prepare for the next call. Return False if a new host must take it."""
        if self._client is not None:
            self._client.close()
            self._client = None
        unblock_signal(signal.SIGTERM)
        try:
            sys.stdout.flush()
            sys.stderr.flush()
        except (OSError, ValueError, AttributeError):  # closed or replaced
            return False
        if self._max_memory:
            from serfmp.system.host import resident_memory

            if resident_memory() > self._max_memory:
                return False
        return _identify(1) == self._files[1] and _identify(2) == self._files[2]

    def _on_signal(self, number: int, _frame: object) -> None:
        # A process that the handler has forked ends as it would without this host.
        if self._is_calling and os.getpid() == self._pid:
            raise Interrupted
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _report(error: BaseException) -> tuple[int, str]:
    """Print the traceback. Return the exit code that a script would have, and the failure."""
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        code = error.code or 0
        return (code % 256 or 1, f"called exit({code})") if code else (0, "")
    _print("".join(describe_exception(error).format()))
    return 128 + signal.SIGTERM if isinstance(error, Interrupted) else 1, f"raised {type(error).__name__}"


def _print(text: str) -> None:
    try:
        sys.stdout.flush()
        sys.stderr.write(text)
        sys.stderr.flush()
    except (OSError, ValueError, AttributeError):  # closed or replaced
        return


def _identify(descriptor: int) -> int | None:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None
