"""One child process as the supervisor sees it: starts it by fork or exec, receives its frames and log lines.

Each generation gets a control socketpair for frames, a log socketpair, and its slot of the heartbeat page. It starts
with all signals blocked, until it has installed its handlers. A forked child must never return into the supervisor's
code: it ends by `os._exit`.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import socket
import sys
import time
import traceback
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from serfmp.errors import system_error_text
from serfmp.process import child, frames
from serfmp.process.control import ControlSocket, send_blocking
from serfmp.process.log import MESSAGES_PER_ITERATION, decode_lines, received_messages
from serfmp.process.resources import EXIT_SHORTAGE, PROCESS_LIMITS

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.process.loop import Loop

LOG_BUFFER: Final = 256 * 1024
"""Bytes of log lines that the kernel queues between a child and the supervisor."""


class ProcessState(Enum):
    """The state of the current generation."""

    STARTING = "starting"
    SERVING = "serving"
    ENDED = "ended"


class Process:
    """An entry of the process table: a role with its current generation."""

    def __init__(self, role: str, index: int, slot: int, descriptors: dict[str, int]) -> None:
        self.role = role
        self.index = index
        self.slot = slot
        """Slot of the heartbeat page."""
        self.name = child.process_name(role, index)
        self.descriptors = descriptors
        """Inherited descriptors by name, except for those of control socket and log."""
        self.generation = 0
        self.state = ProcessState.ENDED
        self.pid = 0
        self.started_at = 0.0
        self.serving_since = 0.0
        """When the current generation became ready; 0.0 if it has not."""
        self.quick_crashes = 0
        """Consecutive generations that ended soon after their start."""
        self.quick_failures = 0
        """Consecutive quick crashes, not counting those that were not its own fault."""
        self.restarts = 0
        self.kill_reason = ""
        """Why the supervisor has killed the current generation; empty if it has not."""
        self.was_stuck = False
        """Whether the supervisor has killed it because its main loop did not run."""
        self.last_end = ""
        """Why the previous generation ended."""
        self.control: ControlSocket | None = None
        self._loop: Loop
        self._pidfd = -1
        self._log: socket.socket

    def start(
        self,
        loop: Loop,
        method: str,
        on_frame: Callable[[Process, Any], None],
        on_line: Callable[[float, str, str, str], None],
        on_end: Callable[[Process, int], None],
        **fields: Any,
    ) -> None:
        """Start a new generation by `fork` or `exec`. Raise OSError if that fails.

        `on_end` gets the wait status. `fields` are those of `frames.Start` that do not follow from this entry.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        log_ours, log_theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        log_theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOG_BUFFER)
        self.generation += 1
        start = frames.Start(
            format=frames.FORMAT,
            role=self.role,
            index=self.index,
            generation=self.generation,
            slot=self.slot,
            descriptors={**self.descriptors, "log": log_theirs.fileno()},
            **fields,
        )
        self.pid = self._fork(theirs) if method == "fork" else self._exec(theirs, start.descriptors)
        theirs.close()
        log_theirs.close()
        try:
            self._pidfd = os.pidfd_open(self.pid)
        except OSError:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
            raise
        with contextlib.suppress(OSError):  # it has ended already; `on_end` follows
            send_blocking(ours, start)
        self.state = ProcessState.STARTING
        self.started_at = time.monotonic()
        self.serving_since = 0.0
        self.kill_reason = ""
        self.was_stuck = False
        self._loop = loop
        self._log = log_ours
        loop.add(log_ours, lambda _events: self._read_log(on_line))
        self.control = ControlSocket(ours, loop, lambda received: on_frame(self, received), lambda: None)

        def collect(_events: int) -> None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._read_log(on_line, sys.maxsize)
                self._release()
                on_end(self, status)

        loop.add(self._pidfd, collect)

    def send(self, frame: frames.Frame) -> None:
        """Send a frame, unless the process has ended."""
        if self.control is not None:
            self.control.send(frame)

    def offer(self, frame: frames.Frame) -> bool:
        """Send a frame that may be lost. Return False if the process has ended or reads too slowly."""
        return self.control is not None and self.control.offer(frame)

    def answer_to(self, number: int) -> Callable[[Any, str], None]:
        """Return the function that sends the answer to a request: a value, or the text of an error.

        A later generation does not get the answer, because it uses the numbers of its predecessor again.
        """
        control = self.control

        def answer(value: Any, error: str) -> None:
            if control is not None:
                control.send(frames.Response(number, value, error))

        return answer

    def signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.state is not ProcessState.ENDED:
            signal.pidfd_send_signal(self._pidfd, number)

    def kill(self, reason: str) -> None:
        """Kill the process, unless it has ended, and give this reason in the log."""
        self.kill_reason = reason
        self.signal(signal.SIGKILL)

    @property
    def running(self) -> bool:
        """Whether the process exists."""
        return self.state is not ProcessState.ENDED

    def _fork(self, control: socket.socket) -> int:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        own = os.getpid()
        try:
            pid = os.fork()
            if pid == 0:
                # Until the child reads its first frame it also holds the supervisor's end of the control socket, so it
                # would see no end of file if the supervisor were killed now.
                child.end_with(own)
                # The garbage of the supervisor may own descriptors whose numbers the child uses again, so it must not
                # be collected. The same holds for the objects in the stack frames below.
                gc.freeze()
                os._exit(_run_forked(control.fileno()))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, set())
        return pid

    def _exec(self, control: socket.socket, descriptors: dict[str, int]) -> int:
        inherited = {control.fileno(), *descriptors.values()}
        for number in inherited:
            os.set_inheritable(number, True)
        try:
            command = [sys.executable, "-m", "serfmp.process.child", str(control.fileno())]
            return os.posix_spawn(sys.executable, command, os.environ, setsigmask=signal.valid_signals())
        finally:
            for number in inherited:
                os.set_inheritable(number, False)

    def _read_log(self, on_line: Callable[[float, str, str, str], None], limit: int = MESSAGES_PER_ITERATION) -> None:
        for message in received_messages(self._loop, self._log, limit):
            for line in decode_lines(message):
                on_line(*line)

    def _release(self) -> None:
        """Close the sockets of a generation that has ended."""
        self.state = ProcessState.ENDED
        self._loop.remove(self._pidfd)
        os.close(self._pidfd)
        self._loop.remove(self._log)
        self._log.close()
        if self.control is not None:
            self.control.close()
            self.control = None


def _run_forked(control: int) -> int:
    """Run the child and return its exit code. No exception may reach the supervisor's stack frames."""
    try:
        return child.run(control)
    except EOFError:
        return 0
    except Exception as error:  # noqa: BLE001  see the docstring
        reason = system_error_text(error) if isinstance(error, OSError) else traceback.format_exc()
        os.write(2, f"serfmp: a child process could not start: {reason}\n".encode(errors="replace"))
        return child.EXIT_CRASHED


def describe_status(status: int) -> str:
    """Return a wait status as text, for example `exit code 1` or `signal SIGKILL`."""
    code = os.waitstatus_to_exitcode(status)
    if code == EXIT_SHORTAGE:
        return f"no thread or process is left for it; raise the limit ({PROCESS_LIMITS})"
    return f"exit code {code}" if code >= 0 else f"signal {signal.Signals(-code).name}"
