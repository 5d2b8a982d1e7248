"""One handler script from start to end. Nothing here blocks.

A script has ended when its own process has exited. Background processes that keep its output open do not delay that:
only what the pipe contains at this moment counts as output. A `cat` then takes over the pipe and discards the rest,
because writing to a pipe without a reader would kill them. It exits with the last of them, costs the worker no
descriptor and no time, and also serves a daemon that outlives the worker or the agent.

After its timeout the script's process group gets SIGTERM, and SIGKILL if processes of the group are left after the
grace period.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from serfmp.events.environment import AgentEnvironment
from serfmp.events.invocation import Invocation
from serfmp.events.results import Result
from serfmp.events.spawn import Spawner
from serfmp.process.loop import ERROR, WRITE, Loop
from serfmp.process.resources import describe_shortage
from serfmp.system.children import start_discarding
from serfmp.system.descriptors import unread_bytes

READ_SIZE: Final = 64 * 1024
"""Maximum number of bytes read from or written to a script per loop iteration."""

NICE_MAX: Final = 19

SHORT_RUN: Final = 0.01
"""Seconds within which most scripts end. Only the output of longer ones is read while they run. A pipe holds that of
the others."""

SLOW_RUN: Final = 1.0
"""Seconds after which the log calls a script slow, as Serf does."""


class Output:
    """A pipe for a script's output, of which the last `limit` bytes are kept."""

    def __init__(self, loop: Loop, limit: int) -> None:
        self._loop = loop
        self._limit = limit
        self._descriptor, self.script_end = os.pipe()
        # The script can read the pipe, too (/dev/stdout), so what `poll` has seen may be gone.
        os.set_blocking(self._descriptor, False)
        self.tail = b""
        self.size = 0
        """Number of bytes read."""

    def watch(self) -> None:
        """Read the output as it comes."""
        self._loop.add(self._descriptor, lambda _events: self._read(READ_SIZE))

    def finish(self) -> None:
        """Read what the pipe contains now, and close it. What other processes write later is discarded.

        Raise OSError if there are such processes and their output cannot be read.
        """
        try:
            if self._descriptor >= 0 and (available := unread_bytes(self._descriptor)):
                self._read(available)
            if self._descriptor >= 0 and self._has_writers():
                start_discarding(self._descriptor)
        finally:
            self.close()

    def close(self) -> None:
        """Close our end. May be called again."""
        if self._descriptor >= 0:
            self._loop.remove(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def _has_writers(self) -> bool:
        try:
            return bool(os.read(self._descriptor, 1))
        except BlockingIOError:
            return True

    def _read(self, size: int) -> None:
        try:
            data = os.read(self._descriptor, size)
        except BlockingIOError:
            return
        if not data:
            self.close()
            return
        self.size += len(data)
        self.tail = (self.tail + data)[-self._limit :] if self._limit else b""


class Script:
    """A running script. The constructor starts it, and raises `OSError` or `ValueError` if that fails.

    The caller collects the exit status of the process and passes it to `end`. `nice` is the nice value of the agent.
    `log(text)` writes warnings.
    """

    def __init__(
        self,
        loop: Loop,
        invocation: Invocation,
        spawner: Spawner,
        environment: AgentEnvironment,
        nice: int,
        log: Callable[[str], None],
    ) -> None:
        self._loop = loop
        self._log = log
        self._timed_out = False
        self.invocation = invocation
        self.started_at = time.monotonic()
        policy, given = invocation.spec.run, invocation.stdin
        variables, invocation.variables = invocation.variables, None
        self._input = memoryview(given)
        self._outputs: list[Output] = []
        stdin = self._stdin = -1
        try:
            for _ in range(1 + policy.separate):
                self._outputs.append(Output(loop, policy.output_limit))
            if given:
                stdin, self._stdin = os.pipe()
                if len(given) <= select.PIPE_BUF:  # fits into any empty pipe
                    os.write(self._stdin, given)
                    self._close_input()
            self.group = spawner.spawn(
                invocation.spec.command,
                environment.script(policy, invocation.given.environment, variables),
                (stdin if given else spawner.null_device, self._outputs[0].script_end, self._outputs[-1].script_end),
                limits=policy.limits,
                directory=policy.directory,
                raises_oom_score=not invocation.spec.template,  # its reload may start a daemon
            )
            """Its process group. The process itself has the same ID."""
        except (OSError, ValueError):
            self._close_input()
            for output in self._outputs:
                output.close()
            raise
        finally:
            for descriptor in (stdin, *(output.script_end for output in self._outputs)):
                if descriptor >= 0:
                    os.close(descriptor)
        # The process runs now. An exception from here on would make the caller start it a second time.
        with contextlib.suppress(OSError):  # the script may have ended, or a container may forbid it
            os.setpriority(os.PRIO_PGRP, self.group, min(nice + policy.nice, NICE_MAX))
        self._progress_timer = loop.call_at(self.started_at + SHORT_RUN, self._on_long_run)
        self._timeout_timer = loop.call_later(policy.timeout, self._terminate) if policy.timeout else None
        if self._stdin >= 0:
            os.set_blocking(self._stdin, False)
            if self._write():
                loop.add(self._stdin, self._on_writable, WRITE)

    def end(self, status: int) -> Result:
        """Read the rest of the output, and close everything. `status` comes from `waitpid`."""
        code = os.waitstatus_to_exitcode(status)
        self._progress_timer.cancel()
        # Without processes the group's ID may soon be another group's.
        if self._timeout_timer is not None and not (self._timed_out and group_exists(self.group)):
            self._timeout_timer.cancel()
        for output in self._outputs:
            try:
                output.finish()
            except OSError as error:
                self._log(
                    f"Script '{self.invocation.spec.title}' left a background process, which will get SIGPIPE if it "
                    f"prints: cannot start cat to discard its output: {describe_shortage(error)}"
                )
        self._close_input()
        return replace(self.result, code=code if code >= 0 else None, signal=max(0, -code))

    @property
    def result(self) -> Result:
        """The output and the duration until now."""
        output = self._outputs[0]
        errors = self._outputs[1] if len(self._outputs) > 1 else None
        return Result(
            output=output.tail,
            output_size=output.size,
            seconds=time.monotonic() - self.started_at,
            timed_out=self._timed_out,
            errors=errors.tail if errors else b"",
            errors_size=errors.size if errors else 0,
        )

    # --- internals ----------------------------------------------------------------------------------------------------

    def _on_long_run(self) -> None:
        for output in self._outputs:
            output.watch()
        self._progress_timer = self._loop.call_at(self.started_at + SLOW_RUN, self._on_slow_run)

    def _on_slow_run(self) -> None:
        self._log(f"Script '{self.invocation.spec.title}' slow, execution exceeding {SLOW_RUN:g}s")

    def _terminate(self) -> None:
        self._timed_out = True
        self._signal(signal.SIGTERM)
        self._timeout_timer = self._loop.call_later(
            self.invocation.spec.run.grace, lambda: self._signal(signal.SIGKILL)
        )

    def _signal(self, number: signal.Signals) -> None:
        spec = self.invocation.spec
        limit = f"its time limit of {spec.run.timeout:g} s"
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.group, number)
            self._log(f"Script '{spec.title}' exceeds {limit}; it gets {number.name}")

    def _on_writable(self, events: int) -> None:
        if events & ERROR or not self._write():
            self._close_input()

    def _write(self) -> bool:
        """Write as much input as the pipe has room for. Return False if nothing is left, and the pipe is closed."""
        try:
            if self._input:
                self._input = self._input[os.write(self._stdin, self._input[:READ_SIZE]) :]
        except BlockingIOError:
            return True
        except OSError:  # EPIPE: the script has closed its input
            self._input = self._input[:0]
        if self._input:
            return True
        self._close_input()
        return False

    def _close_input(self) -> None:
        if self._stdin >= 0:
            self._loop.remove(self._stdin)
            os.close(self._stdin)
            self._stdin = -1


def group_exists(group: int) -> bool:
    """Return whether the process group has any process."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
