"""Runs commands and renderers, each as a process group. Nothing here blocks.

A script has ended when its own process has exited. Background processes that keep its output open do not delay that:
only what the pipe contains at this moment counts as output. A `cat` then takes over the pipe and discards the rest,
because writing to a pipe without a reader would kill them. It exits with the last of them, costs the worker no
descriptor and no time, and also serves a daemon that outlives the worker or the agent.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time
from collections.abc import Callable, Collection
from typing import Final

from msgspec.structs import replace

from serfmp.config.settings import AgentConfig
from serfmp.events.environment import AgentEnvironment
from serfmp.events.executors import ShortageError, StartError
from serfmp.events.executors.children import Children, group_exists
from serfmp.events.invocation import Invocation
from serfmp.events.results import Result
from serfmp.events.script_input import script_input
from serfmp.events.spawn import SHELL, SHORTAGES, Spawner
from serfmp.events.windows_scripts import explain_failure
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.run_policy import NICE_MAX
from serfmp.model.template import AGENT_NICE, LOAD_ID
from serfmp.process.child import Child
from serfmp.process.loop import ERROR, WRITE, Loop, Timer
from serfmp.process.resources import describe_shortage
from serfmp.system.children import start_discarding
from serfmp.system.descriptors import unread_bytes

READ_SIZE: Final = 64 * 1024
"""Maximum number of bytes read from or written to a script per loop iteration."""

SHORT_RUN: Final = 0.01
"""Seconds within which most scripts end. Only the output of longer ones is read while they run. A pipe holds that of
the others."""


def rpc_address(config: AgentConfig) -> str:
    """Return the address at which handlers reach the agent. Workers have the path of the certificate, not its text."""
    has_tls = config.rpc_tls_cert and not config.rpc_addr.startswith("unix:")
    return f"tls://{config.rpc_addr}" if has_tls else config.rpc_addr


def start_error(error: OSError) -> ShortageError | StartError:
    """Return the error to raise for a process that could not be started."""
    if error.errno in SHORTAGES:
        return ShortageError(describe_shortage(error))
    return StartError(f"fork/exec {error.filename or SHELL}: {(error.strerror or str(error)).lower()}")


class ScriptExecutor:
    """Starts scripts with the environment and the limits of their handlers."""

    def __init__(self, child: Child, children: Children) -> None:
        self._child = child
        self._children = children
        self._environments = {flag: AgentEnvironment(os.environb, flag) for flag in (False, True)}
        """By whether they withhold secrets."""
        self.spawner = Spawner()

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> Script:
        """Start a script."""
        nice = os.getpriority(os.PRIO_PROCESS, 0) - self._child.added_nice
        # Checks log only changes of their state.
        log = (lambda _text: None) if invocation.cause.tick else self._log
        environment, stdin = self._prepare(invocation, nice, log)
        self._child.loop.call_before_wait(self.spawner.restore_oom_score)
        try:
            script = Script(self._child.loop, invocation, self.spawner, environment, stdin, nice, log)
        except OSError as error:
            raise start_error(error) from None
        except ValueError:
            raise StartError(f"fork/exec {SHELL}: the script's text holds a NUL byte") from None
        self._children.watch(script.pid, lambda status: on_end(script.end(status)))
        return script

    def retain(self, specs: Collection[HandlerSpec]) -> None:
        """Do nothing: scripts keep nothing between runs."""

    def environment(
        self, spec: HandlerSpec, variables: dict[str, str], from_file: dict[bytes, bytes] | None
    ) -> dict[bytes, bytes]:
        """Return the environment for a process of a handler."""
        withholds = spec.withholds_secrets(from_all=self._child.config.withhold_secrets)
        return self._environments[withholds].script(spec.run, variables, from_file)

    def _prepare(
        self, invocation: Invocation, nice: int, log: Callable[[str], None]
    ) -> tuple[dict[bytes, bytes], bytes]:
        """Return the environment and the standard input of a script."""
        config, spec, cause = self._child.config, invocation.spec, invocation.cause
        variables, stdin, rejected = script_input(invocation.event, config.node, config.tags)
        for name in rejected:
            log(f"{name} is not passed to the handlers of event '{cause.kind}': it holds a NUL byte")
        if cause.job:
            variables |= cause.job.variables
        if spec.template:
            variables |= {LOAD_ID: config.load_id, AGENT_NICE: str(nice), "SERF_RPC_AUTH": config.rpc_auth}
            variables["SERF_RPC_ADDR"] = rpc_address(config)
        from_file, invocation.variables = invocation.variables, None
        return self.environment(spec, variables, from_file), stdin

    def _log(self, text: str) -> None:
        self._child.log("WARN", "agent", text)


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

    def restart(self, limit: int) -> None:
        """Forget what was read, and keep the last `limit` bytes of what follows."""
        self._limit, self.tail, self.size = limit, b"", 0

    def read_available(self) -> None:
        """Read what the pipe contains now."""
        if self._descriptor >= 0 and (available := unread_bytes(self._descriptor)):
            self._read(available)

    def finish(self) -> None:
        """Read what the pipe contains now, and close it. What other processes write later is discarded.

        Raise OSError if there are such processes and their output cannot be read.
        """
        try:
            self.read_available()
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

    The caller collects the exit status of the process and passes it to `end`. `given` is its standard input, `nice`
    the nice value of the agent. `log(text)` writes warnings.
    """

    def __init__(
        self,
        loop: Loop,
        invocation: Invocation,
        spawner: Spawner,
        environment: dict[bytes, bytes],
        given: bytes,
        nice: int,
        log: Callable[[str], None],
    ) -> None:
        self._loop = loop
        self._log = log
        self._spec = spec = invocation.spec
        self._started_at = time.monotonic()
        self._kill_timers: list[Timer] = []
        policy = spec.run
        self._input = memoryview(given)
        self._outputs: list[Output] = []
        stdin = self._stdin = -1
        try:
            for _ in range(1 + policy.separate):
                self._outputs.append(Output(loop, invocation.output_limit))
            if given:
                stdin, self._stdin = os.pipe()
                if len(given) <= select.PIPE_BUF:  # fits into any empty pipe
                    os.write(self._stdin, given)
                    self._close_input()
            self.pid = spawner.spawn(
                spec.command,
                environment,
                (stdin if given else spawner.null_device, self._outputs[0].script_end, self._outputs[-1].script_end),
                limits=policy.limits,
                directory=policy.directory,
                raises_oom_score=not spec.template,  # its reload may start a daemon
            )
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
            os.setpriority(os.PRIO_PGRP, self.pid, min(nice + policy.nice, NICE_MAX))
        self._progress_timer = loop.call_at(self._started_at + SHORT_RUN, self._on_long_run)
        if self._stdin >= 0:
            os.set_blocking(self._stdin, False)
            if self._write():
                loop.add(self._stdin, self._on_writable, WRITE)

    def end(self, status: int) -> Result:
        """Read the rest of the output, and close everything. `status` comes from `waitpid`."""
        code = os.waitstatus_to_exitcode(status)
        self._progress_timer.cancel()
        # Without processes the group's ID may soon be another group's.
        if self._kill_timers and not group_exists(self.pid):
            for timer in self._kill_timers:
                timer.cancel()
        for output in self._outputs:
            try:
                output.finish()
            except OSError as error:
                self._log(
                    f"Script '{self._spec.title}' left a background process, which will get SIGPIPE if it "
                    f"prints: cannot start cat to discard its output: {describe_shortage(error)}"
                )
        self._close_input()
        result = replace(self.progress(), code=code if code >= 0 else None, signal=max(0, -code))
        if result.code and not self._kill_timers:
            return replace(result, explanation=explain_failure(self._spec, result))
        return result

    def stop(self, grace: float, reason: str) -> None:
        """Send SIGTERM to the process group, and SIGKILL if it has processes after `grace` seconds."""
        self._signal(signal.SIGTERM, reason)
        self._kill_timers.append(self._loop.call_later(grace, lambda: self._signal(signal.SIGKILL, reason)))

    def progress(self) -> Result:
        """Return the output and the duration until now."""
        output = self._outputs[0]
        errors = self._outputs[1] if len(self._outputs) > 1 else None
        return Result(
            output=output.tail,
            output_size=output.size,
            seconds=time.monotonic() - self._started_at,
            errors=errors.tail if errors else b"",
            errors_size=errors.size if errors else 0,
        )

    # --- internals ----------------------------------------------------------------------------------------------------

    def _on_long_run(self) -> None:
        for output in self._outputs:
            output.watch()

    def _signal(self, number: signal.Signals, reason: str) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)
            self._log(f"Script '{self._spec.title}' {reason}; it gets {number.name}")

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
