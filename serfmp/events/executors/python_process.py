"""Lets a worker control one process that runs Python handlers (a *handler process*).

A handler process is starting, idle or running a call. To shut it down, the worker closes the socket, then kills the
process if necessary. After any exit, subprocesses left in its process group get SIGTERM, and SIGKILL after `grace`
seconds.

When a call times out or is cancelled, the worker signals only the handler process and the subprocesses that this call
started. The signal raises an exception, which may leave objects inconsistent, so the handler process is normally shut
down afterwards. It keeps running only if it is shared with other handlers, or still has subprocesses or asyncio tasks
from earlier calls.
"""

from __future__ import annotations

import marshal
import os
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from serfmp.events.handlers.results import Result
from serfmp.process.loop import READ, WRITE, Timer
from serfmp.system.programs import (
    Moment,
    Program,
    StartClock,
    is_running,
    list_programs,
    signal_programs,
    terminate_handler_process,
    to_moment,
)
from serfmp.system.script_types import READ_SIZE
from serfmp.system.scripts import Group, Output, open_channel
from serfmp.system.survivors import is_protected
from serfmp.wire import handler_protocol as protocol
from serfmp.wire.handler_protocol import HAS_TASKS, HAS_THREADS, HEADER, IS_LAST, WAS_INTERRUPTED

if TYPE_CHECKING:
    from serfmp.model.run_policy import RunPolicy
    from serfmp.process.child import Child

EXIT_TIME: Final = 2.0
"""Seconds that a handler process gets to run its `host_end` and `atexit` hooks and exit before it is killed."""

START_TIME: Final = 1.0
"""Seconds allowed for interpreter startup, in addition to `import_timeout`."""

UNWIND_TIME: Final = 1.0
"""Seconds that a handler function gets to return after the subprocess it was waiting for was killed."""

LAST_READS: Final = 64
"""Maximum number of reads to drain a handler process's socket after the process exits.

Without a limit, a child forked by the handler could keep writing forever.
"""

Variables = dict[bytes, bytes] | None
"""The variables of an `env_file`; None without such a file."""

_LEVELS: Final = ((40, "ERR"), (30, "WARN"), (20, "INFO"), (0, "DEBUG"))
"""The lowest level of `logging` for each level of the agent's log."""

_GARBAGE: Final = "it wrote to the file descriptor that its handler process uses to communicate with the agent"


class Interruption(msgspec.Struct):
    """The interruption of one handler call. Only subprocesses started between `since` and `until` are stopped."""

    group: Group
    since: Moment
    reason: str
    """Why the call is interrupted, as a prefix for log lines; empty to log nothing."""
    keeps_process: bool = False
    until: Moment | None = None
    """When the next handler call began, if any. Later subprocesses are left running."""
    programs: list[Program] = []
    """The subprocesses that the interrupted call started, as of the last scan."""

    def find_programs(self) -> list[Program]:
        """Scan for the interrupted call's subprocesses, store them in `programs`, and return them."""
        self.programs = list(filter(self.includes, list_programs(self.group, self.programs)))
        return self.programs

    def exists(self) -> bool:
        """Return whether any subprocess of the interrupted call is still running."""
        # A search examines all processes of the machine, so it is repeated only when the known programs have exited.
        return any(map(is_running, self.programs)) or bool(self.find_programs())

    def is_protected(self) -> bool:
        """Return whether the agent lacks permission to signal one of the remaining subprocesses."""
        return any(is_protected(program.pid) for program in self.programs)

    def includes(self, program: Program) -> bool:
        """Return whether the interrupted call started this subprocess."""
        return self.since < program.origin and (self.until is None or program.origin <= self.until)

    def is_survived(self, flags: int) -> bool:
        """Return whether the interrupted handler process can be reused. `flags` comes from that process's reply."""
        # Without the first flag the signal came after the call, and may be ending the handler process.
        return bool(flags & WAS_INTERRUPTED and (self.keeps_process or flags & HAS_TASKS))


class HandlerProcess:
    """A process that runs Python handlers, started by `spawn(channel, pipe)`. The constructor may raise `OSError`."""

    def __init__(
        self,
        child: Child,
        clock: StartClock,
        title: str,
        policy: RunPolicy,
        nice: int,
        variables: Variables,
        spawn: Callable[[int, int], Group],
    ) -> None:
        self.title = title
        self.load_id = child.config.load_id
        self.variables = variables
        self.started_at = self.used_at = child.loop.clock()
        self.runs = 0
        self.failures: Counter[str] = Counter()
        """The number of consecutive failed calls per handler."""
        self.is_idle = False
        self.is_starting = True
        self._is_working = False
        """Whether the last handler call left asyncio tasks or threads running."""
        self._own_processes = 0
        """Size of the process group right after the handler module was imported."""
        self._child = child
        self._loop = child.loop
        self._clock = clock
        self._policy = policy
        self._nice = nice
        self._on_reply: Callable[[Result], None] | None = None
        """Callback for the result of the module import or the current handler call."""
        self._on_gone: Callable[[bool], None] | None = None
        self._handler = title
        """The handler name shown in the agent's log for `logging` messages from this process."""
        self._limit = policy.output_limit
        self._began_at = self.started_at
        self._began = clock.read()
        self._unsent = memoryview(b"")
        self._received = bytearray()
        self._returned = bytearray()
        self._import_timer: Timer | None = None
        self._import_fault = ""
        self._interruption: Interruption | None = None
        """Tracks the attempt to stop the latest handler call; None if that call was not interrupted."""
        self._kills_at = 0.0
        """When the subprocesses of an interrupted call are due for SIGKILL."""
        self.is_retired = False
        self._has_exited = False
        self._open(spawn)

    def await_import(self, on_import: Callable[[Result], None], on_gone: Callable[[bool], None]) -> None:
        """Register callbacks for when the process has imported its module, and when it exits.

        `on_import` is never called if `retire` stops the process during the import. `on_gone` receives True if `retire`
        was called.
        """
        self._on_reply, self._on_gone = on_import, on_gone
        seconds = self._child.config.import_timeout
        self._import_timer = self._loop.call_later(seconds + START_TIME, partial(self._end_import, seconds))

    def send(self, message: bytes) -> bool:
        """Start sending a message to the handler process.

        Return False if the process has exited and certainly received nothing. True does not guarantee delivery.
        """
        # Before the handler process can start a program for this call.
        began = self._clock.read()
        try:
            sent = self._socket.send(message)
        except BlockingIOError:
            sent = 0
        except OSError:
            return False
        self._began = began
        if sent < len(message):
            self._unsent = memoryview(message)[sent:]
            self._loop.change(self._socket, READ | WRITE)
        return True

    def begin(self, handler: str, limit: int, on_end: Callable[[Result], None]) -> None:
        """Start tracking the call just sent. `on_end` gets the result, with up to `limit` bytes of output."""
        if self._interruption is not None:
            self._interruption.until, self._interruption = to_moment(self._began), None
        self.runs += 1
        self.is_idle = False
        self._handler, self._limit, self._on_reply, self._began_at = handler, limit, on_end, self._loop.clock()
        self._output.restart(limit)

    def progress(self) -> Result:
        """Return what the import or the call has printed, and its duration until now."""
        output = self._output
        return Result(errors=output.tail, errors_size=output.size, seconds=self._loop.clock() - self._began_at)

    def interrupt(self, grace: float, reason: str) -> Interruption:
        """Send SIGTERM to this process and its call's subprocesses, and SIGKILL after `grace` seconds. Log `reason`."""
        if self._interruption is None:
            interruption = self._interruption = Interruption(self.group, to_moment(self._began), reason)
            programs = list_programs(self.group)
            started = interruption.programs = list(filter(interruption.includes, programs))
            # A process pool that loses a worker is broken for all later calls.
            breaks_pool = any(program.is_worker for program in started)
            interruption.keeps_process = self._policy.shares_process or (
                len(started) < len(programs) and not breaks_pool
            )
            # The handler process first: otherwise the function could see its program end, and go on to its next step.
            self._log_signal(interruption, terminate_handler_process(self.group))
            signal_programs(started, kills=False)
            self._kills_at = self._loop.clock() + grace if started else self._kills_at
        self._loop.call_later(grace, partial(self._end_grace, self._interruption))
        return self._interruption

    def has_background_work(self) -> bool:
        """Return whether earlier calls left tasks, threads or subprocesses that would die with this process."""
        return self._is_working or self.group.count_processes() > self._own_processes

    def retire(self) -> None:
        """Ask the process to exit, and kill it after `EXIT_TIME`. No handler call may be in progress."""
        if self.is_retired or self._has_exited:
            return
        if self.is_starting:
            self._on_reply = None
            terminate_handler_process(self.group)
        self.is_retired = True
        self.is_idle = self.is_starting = False
        # Only this direction, because `host_end` hooks may log.
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._loop.call_later(EXIT_TIME, self._kill)

    def on_exit(self, code: int) -> None:
        """Handle the process's exit: finish any running call and clean up. A negative `code` means a signal."""
        if self._on_reply is None and not self.is_retired:
            how = f"signal {-code}" if code < 0 else f"status {code}"
            self._child.log("WARN", "agent", f"Handler process for '{self.title}' exited while idle ({how})")
        self._has_exited = True
        for _ in range(LAST_READS):
            if not self._read():
                break
        self._close_socket()
        with suppress(OSError):  # no process for discarding what background processes print
            self._output.finish()
        if self.group.exists():
            # A second SIGTERM would disturb programs that are cleaning up after the first.
            self._loop.call_at(self._kills_at, self._end_programs)
        if code < 0:
            self._end(IS_LAST, signal=-code)
        else:
            step = "call" if self.runs else "import"
            self._end(IS_LAST, code=code, failure=f"its process exited with status {code} during the {step}")
        self._report_gone()

    # --- ending processes ---------------------------------------------------------------------------------------------

    def _end_import(self, seconds: float) -> None:
        if self.is_starting:
            self._import_fault = f"the import timed out after {seconds:g} s; raise import_timeout"
            self.interrupt(EXIT_TIME, "")

    def _end_grace(self, interruption: Interruption) -> None:
        is_in_call = self._interruption is interruption and self._on_reply is not None
        programs = interruption.find_programs() if interruption.programs or self.group.exists() else []
        signal_programs(programs, kills=True)
        if programs or is_in_call:
            self._log_signal(interruption, "SIGKILL")
        if is_in_call:
            self._loop.call_later(UNWIND_TIME if programs else 0.0, partial(self._kill_call, interruption))

    def _kill_call(self, interruption: Interruption) -> None:
        if self._interruption is interruption and self._on_reply is not None:
            interruption.keeps_process = False
            self.group.kill_first()

    def _kill(self) -> None:
        if not self._has_exited:
            self.group.kill_first()
            # Without waiting for the exit: a process that hangs in the kernel must not block its successor.
            self._report_gone()

    def _end_programs(self) -> None:
        if self.group.terminate():
            self._loop.call_later(self._policy.grace, self._kill_programs)

    def _kill_programs(self) -> None:
        self.group.kill()

    def _report_gone(self) -> None:
        on_gone, self._on_gone = self._on_gone, None
        if on_gone is not None:
            on_gone(self.is_retired)

    def _log_signal(self, interruption: Interruption, name: str) -> None:
        if interruption.reason and name:
            self._child.log("WARN", "agent", f"{interruption.reason}; sending {name}")

    # --- the socket ---------------------------------------------------------------------------------------------------

    def _open(self, spawn: Callable[[int, int], Group]) -> None:
        self._output = Output(self._loop, self._limit)
        try:
            self._socket, theirs = open_channel()
            try:
                self.group = spawn(theirs, self._output.script_end)
            except OSError:
                self._socket.close()
                raise
            finally:
                os.close(theirs)
        except OSError:
            self._output.close()
            raise
        finally:
            os.close(self._output.script_end)
        self._socket.setblocking(False)
        self._output.watch()
        self._loop.add(self._socket, self._on_ready)

    def _on_ready(self, events: int) -> None:
        if events & WRITE and self._unsent:
            self._write()
            if not self._unsent:
                self._loop.change(self._socket, READ)
        if events & ~WRITE:
            self._read()

    def _write(self) -> None:
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except BlockingIOError:
            return
        except OSError:  # the exit of the handler process ends its call
            self._unsent = memoryview(b"")

    def _read(self) -> bool:
        """Read from the socket. Return whether any data was received."""
        try:
            data = self._socket.recv(READ_SIZE)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            # A function that has closed the socket may go on until it returns, or until its timeout.
            self._give_up() if self._on_reply is None else self._close_socket()
            return False
        self._received += data
        while len(self._received) >= HEADER.size and self._take_message():
            pass
        return True

    def _take_message(self) -> bool:
        """Act on the first message that was received. Return False if there is no complete one."""
        received = self._received
        magic, kind, code, flags, size, failure_size, body_size = HEADER.unpack_from(received)
        is_expected = self._on_reply is not None and len(self._returned) + body_size <= self._limit
        if magic != protocol.MAGIC or not (is_expected or kind == protocol.LOG):
            self._close_socket()
            self._end(IS_LAST, failure=_GARBAGE)
            self._give_up()
            return False
        start = HEADER.size + failure_size
        if len(received) < start + body_size:
            return False
        failure, body = received[HEADER.size : start], received[start : start + body_size]
        del received[: start + body_size]
        if kind == protocol.LOG:
            level = next(name for lowest, name in _LEVELS if code >= lowest)
            self._child.log(level, "agent", f"Handler '{self._handler}': {body.decode(errors='replace')}")
            return True
        self._returned += body
        if kind == protocol.REPLY:
            output = bytes(self._returned)
            self._returned.clear()
            self._output.read_available()
            self._end(flags, code, failure.decode(errors="replace"), output, size)
        return True

    def _end(
        self,
        flags: int,
        code: int | None = None,
        failure: str = "",
        output: bytes = b"",
        size: int = 0,
        signal: int = 0,
    ) -> None:
        """Complete any pending module import or handler call with this result."""
        on_reply, self._on_reply = self._on_reply, None
        if on_reply is None:
            return
        if self._import_timer is not None:
            self._import_timer.cancel()
            self._import_timer = None
            failure = self._import_fault or failure
            if not self._has_exited:
                self.group.add_nice(self._nice - self._child.added_nice)
                self._own_processes = self.group.count_processes()
        self.is_starting, self.is_idle, self._handler = False, not self._has_exited, self.title
        self.used_at, self._is_working = self._loop.clock(), bool(flags & (HAS_TASKS | HAS_THREADS))
        if flags & IS_LAST or (self._interruption and not self._interruption.is_survived(flags)):
            self.retire()
        printed = self._output
        result = Result(
            code,
            signal,
            output=output,
            output_size=size,
            seconds=self.used_at - self._began_at,
            errors=printed.tail,
            errors_size=printed.size,
            failure=failure,
        )
        on_reply(result)

    def _give_up(self) -> None:
        """Stop using this process, because its socket closed between calls, or it sent invalid data."""
        if self.is_idle and not self._has_exited:
            self._loop.call_later(EXIT_TIME, self._kill)
        self._close_socket()

    def _close_socket(self) -> None:
        self.is_idle = False
        self._unsent = memoryview(b"")
        self._received.clear()
        if self._socket.fileno() >= 0:
            self._loop.remove(self._socket)
            self._socket.close()


def frame(message: protocol.Setup | tuple[str, protocol.Call]) -> bytes:
    """Encode a length-prefixed message for a handler process."""
    data = marshal.dumps(message, protocol.MARSHAL_VERSION)
    return protocol.LENGTH.pack(len(data)) + data
