"""Runs Python handlers in hosts: processes that import the handler once, and then serve one call after another.

A run takes an idle host of its handler, or starts one. So a handler has as many hosts as it had runs at once. A call is
sent to one host only: if that dies, the run has failed, and only `retries` repeat it.

A host is retired after a reload, a timeout, a change of its `env_file`, `max_runs` and `max_memory`. The worker then
closes the socket, and kills the host if it does not exit.

The `output` of a result is what the function has returned. All that it has printed is in `errors`.
"""

from __future__ import annotations

import marshal
import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

from msgspec.structs import replace

from serfmp.bound import Bound
from serfmp.events.executors import StartError
from serfmp.events.executors.children import Children
from serfmp.events.executors.script import ScriptExecutor, rpc_address, start_error
from serfmp.events.handlers.invocation import Invocation, Tick
from serfmp.events.handlers.results import Result
from serfmp.model.events import MembersChanged, QueryReceived, ServiceChanged, ValueChanged
from serfmp.model.handler_specs import HandlerSpec, PythonCall
from serfmp.process.loop import READ, WRITE, Loop, Timer
from serfmp.system.children import INTERPRETER_VARIABLES, interpreter_command
from serfmp.system.script_types import READ_SIZE
from serfmp.system.scripts import Group, Output, open_channel
from serfmp.wire.host_protocol import (
    IMPORT_FAILED,
    IS_LAST,
    LENGTH,
    MAGIC,
    REPLY,
    VERSION,
    Call,
    MemberRow,
    Setup,
)

if TYPE_CHECKING:
    from serfmp.config.settings import AgentConfig
    from serfmp.process.child import Child

IDLE_HOSTS: Final[Annotated[int, Bound("the one that has been idle longest exits")]] = 128
"""Maximum number of idle hosts of Python handlers."""

EXIT_TIME: Final = 2.0
"""Seconds in which a retired host must exit. Functions registered with `atexit` run in this time."""

IMPORT_PAUSE: Final = 1.0
"""Seconds after a failed import before the next one. Queued events then outlast a short fault."""


class PythonExecutor:
    """Keeps the hosts of one worker."""

    def __init__(self, child: Child, children: Children, scripts: ScriptExecutor) -> None:
        self._child = child
        self._children = children
        self._scripts = scripts
        self._idle: list[HostProcess] = []
        """The one that was used last is the last."""
        self._import_after: dict[HandlerSpec, float] = {}

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> PythonRun:
        """Send a call to a host."""
        spec, config = invocation.spec, self._child.config
        variables, invocation.variables = invocation.variables, None
        message = _frame(_make_call(invocation, config))
        while (host := self._take_idle(spec)) is not None:
            if (host.load_id, host.variables) == (config.load_id, variables) and host.send(message):
                break
            host.retire()
        else:
            host = self._start_host(spec, variables, message)

        def end(result: Result, flags: int) -> None:
            self._release(host, flags)
            on_end(result)

        # Checks log only changes of their state.
        return host.begin(invocation.output_limit, end, (lambda _text: None) if invocation.cause.tick else self._log)

    def retain(self, specs: Collection[HandlerSpec]) -> None:
        """Retire the idle hosts of other handlers, and those from before the last reload."""
        wanted, load_id, now = set(specs), self._child.config.load_id, time.monotonic()
        for host in self._idle:
            if host.spec not in wanted or host.load_id != load_id:
                host.retire()
        self._idle = [host for host in self._idle if host.is_usable]
        self._import_after = {spec: at for spec, at in self._import_after.items() if at > now}

    def _take_idle(self, spec: HandlerSpec) -> HostProcess | None:
        for index in reversed(range(len(self._idle))):
            if self._idle[index].spec == spec:
                return self._idle.pop(index)
        return None

    def _release(self, host: HostProcess, flags: int) -> None:
        if flags & IMPORT_FAILED:
            self._import_after[host.spec] = time.monotonic() + IMPORT_PAUSE
        if flags & IS_LAST or host.runs == host.spec.run.max_runs:
            host.retire()
            return
        self._idle.append(host)
        if len(self._idle) > IDLE_HOSTS:
            self._idle.pop(0).retire()

    def _start_host(self, spec: HandlerSpec, variables: dict[bytes, bytes] | None, message: bytes) -> HostProcess:
        child, policy, action = self._child, spec.run, spec.action
        if not isinstance(action, PythonCall):
            raise StartError("the handler is no Python function")
        config, spawner = child.config, self._children.spawner
        environment = self._scripts.environment(
            spec, {"SERF_SELF_NAME": config.node, **INTERPRETER_VARIABLES}, variables
        )
        command = [*interpreter_command("serfmp.handlers.host", VERSION), spec.title]  # the title is for `ps`
        # The host applies the limit of CPU time to each call.
        limits = replace(policy.limits, cpu_seconds=0)

        def spawn(channel: int, output: int) -> Group:
            descriptors = (channel, output, output)
            return spawner.spawn(command, environment, descriptors, limits=limits, directory=policy.directory)

        child.loop.call_before_wait(spawner.restore_oom_score)
        try:
            host = HostProcess(child.loop, spec, config.load_id, variables, spawn)
        except OSError as error:
            raise start_error(error) from None
        self._children.watch(host.group, host.on_exit)
        host.group.add_nice(policy.nice - child.added_nice)
        setup: Setup = (
            action.module,
            action.function,
            config.python_code.get(action.module, b""),
            rpc_address(config),
            config.rpc_auth,
            max(0.0, self._import_after.get(spec, 0.0) - time.monotonic()),
            policy.limits.cpu_seconds,
            policy.max_memory,
        )
        host.send(_frame(setup) + message)  # if it has died already, its exit ends the run
        return host

    def _log(self, text: str) -> None:
        self._child.log("WARN", "agent", text)


class PythonRun:
    """One call in a host."""

    def __init__(self, host: HostProcess, on_end: Callable[[Result, int], None], log: Callable[[str], None]) -> None:
        self.pid = host.group.pid
        self.on_end = on_end
        self._host = host
        self._log = log
        self._started_at = time.monotonic()

    def progress(self) -> Result:
        """Return what the call has printed, and its duration until now."""
        output = self._host.output
        return Result(errors=output.tail, errors_size=output.size, seconds=time.monotonic() - self._started_at)

    def stop(self, grace: float, reason: str, /) -> None:
        """Raise `Interrupted` in the function, and kill the host's process group after `grace` seconds."""
        self._host.interrupt(
            grace, lambda name: self._log(f"Script '{self._host.spec.title}' {reason}; it gets {name}")
        )


class HostProcess:
    """The worker's side of a host. `spawn(channel, pipe)` starts the process. The constructor raises `OSError`."""

    def __init__(
        self,
        loop: Loop,
        spec: HandlerSpec,
        load_id: str,
        variables: dict[bytes, bytes] | None,
        spawn: Callable[[int, int], Group],
    ) -> None:
        self.spec = spec
        self.load_id = load_id
        self.variables = variables
        self.runs = 0
        self.is_usable = True
        """Whether it may get another call."""
        self._loop = loop
        self._run: PythonRun | None = None
        self._limit = 0
        self._unsent = memoryview(b"")
        self._received = bytearray()
        self._kill_timers: list[Timer] = []
        self._has_exited = False
        self.output = Output(loop, 0)
        try:
            self._socket, theirs = open_channel()
            try:
                self.group = spawn(theirs, self.output.script_end)
            except OSError:
                self._socket.close()
                raise
            finally:
                os.close(theirs)
        except OSError:
            self.output.close()
            raise
        finally:
            os.close(self.output.script_end)
        self._socket.setblocking(False)
        self.output.watch()
        loop.add(self._socket, self._on_ready)

    def send(self, message: bytes) -> bool:
        """Begin to send a message. Return False if the host has certainly not got it, because it has ended."""
        if not self.is_usable:
            return False
        self._unsent = memoryview(message)
        if not self._write():
            return False
        if self._unsent:
            self._loop.change(self._socket, READ | WRITE)
        return True

    def begin(self, limit: int, on_end: Callable[[Result, int], None], log: Callable[[str], None]) -> PythonRun:
        """Return the run for the call that was just sent. `on_end` gets its result and the flags of the reply."""
        self.runs += 1
        self._limit = limit
        self.output.restart(limit)
        self._run = PythonRun(self, on_end, log)
        return self._run

    def interrupt(self, grace: float, on_signal: Callable[[str], None]) -> None:
        """Send SIGTERM, and SIGKILL after `grace` seconds. `on_signal` gets the name of each that is sent."""
        self.is_usable = False  # the signal could hit the next call
        _report(self.group.terminate(), on_signal)
        self._kill_timers.append(self._loop.call_later(grace, lambda: _report(self.group.kill(), on_signal)))

    def retire(self) -> None:
        """Let the host exit. Processes that the handler has left in the background go on, as those of a script do."""
        self._disconnect()
        self._loop.call_later(EXIT_TIME, self._kill)

    def on_exit(self, code: int) -> None:
        """End the call that was running, and close everything. A negative exit code is a signal."""
        self._has_exited = True
        self.is_usable = False
        while self._run is not None and self._read():
            pass
        self._disconnect()
        if not self.group.exists():
            for timer in self._kill_timers:
                timer.cancel()
        with suppress(OSError):  # no process for discarding what background processes print
            self.output.finish()
        if code < 0:
            self._end(IS_LAST, signal=-code)
        else:
            self._end(IS_LAST, code=code, failure=f"its process exited with status {code} during the call")

    def _end(self, flags: int, **fields: int | str | bytes) -> None:
        run, self._run = self._run, None
        if run is not None:
            run.on_end(replace(run.progress(), **fields), flags if self.is_usable else flags | IS_LAST)

    def _on_ready(self, events: int) -> None:
        if events & WRITE and self._unsent:
            self._write()
            if not self._unsent:
                self._loop.change(self._socket, READ)
        if events & ~WRITE:
            self._read()

    def _write(self) -> bool:
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except BlockingIOError:
            return True
        except OSError:
            self._unsent = memoryview(b"")
            return False
        return True

    def _read(self) -> bool:
        """Read a part of the reply. Return whether there was one."""
        try:
            data = self._socket.recv(READ_SIZE)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data or self._run is None:
            # A function that has closed the socket may go on until it returns, or until its timeout.
            self.retire() if self._run is None else self._disconnect()
            return False
        received = self._received
        received += data
        if len(received) >= REPLY.size:
            magic, code, flags, size, failure_size, kept = REPLY.unpack_from(received)
            start = REPLY.size + failure_size
            if magic != MAGIC or kept > self._limit:
                self._end(IS_LAST, failure="it wrote to the descriptor through which its host talks to the agent")
            elif len(received) >= start + kept:
                failure, output = received[REPLY.size : start].decode(errors="replace"), bytes(received[start:])
                received.clear()
                self.output.read_available()
                self._end(flags, code=code, failure=failure, output=output, output_size=size)
        return True

    def _disconnect(self) -> None:
        self.is_usable = False
        self._unsent = memoryview(b"")
        if self._socket.fileno() >= 0:
            self._loop.remove(self._socket)
            self._socket.close()

    def _kill(self) -> None:
        if not self._has_exited:
            self.group.kill_first()


def _report(signal_name: str, on_signal: Callable[[str], None]) -> None:
    if signal_name:
        on_signal(signal_name)


def _frame(message: Setup | Call) -> bytes:
    data = marshal.dumps(message)
    return LENGTH.pack(len(data)) + data


def _make_call(invocation: Invocation, config: AgentConfig) -> Call:
    """Return the call for an invocation. The fields are those of the classes in `serfmp.handlers.arguments`."""
    event, cause = invocation.event, invocation.cause
    fields: dict[str, object] = {"node": config.node, "tags": dict(config.tags), "attempt": invocation.attempt + 1}
    rows: list[MemberRow] = []
    if isinstance(event, MembersChanged):
        rows = [(m.name, m.address, m.port, dict(m.tags), m.status.label, m.versions) for m in event.members]
    elif isinstance(event, Tick):
        fields.update(service=event.service, address=event.address, port=event.port)
    elif isinstance(event, ServiceChanged):
        fields.update(service=event.name, before=event.before or (), after=event.after)
        fields.update(is_first=event.before is None, doubt=event.doubt)
    elif isinstance(event, ValueChanged):
        entry = event.entry
        fields.update(key=entry.key, value=entry.value, version=entry.version, writer=entry.writer)
    else:
        fields.update(name=event.name, payload=event.payload, ltime=event.ltime)
        if isinstance(event, QueryReceived):
            rollout = cause.job.variables.get("SERF_ROLLOUT_ID", "") if cause.job else ""
            fields.update(source=event.source_node, deadline=cause.deadline or None, rollout=rollout)
    return cause.kind, fields, rows, invocation.output_limit
