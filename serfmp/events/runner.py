"""Starts the scripts of a worker and watches them until they end.

The worker is a subreaper: background processes of scripts become its children, and are ended with their process groups
when the agent stops. Daemons that have started a session of their own are left alone.

If the host is short of descriptors, processes or memory, the next invocation waits until a script can be started again.

A handler that hangs is easily overlooked, because nothing fails. So the log has a line when a run has lasted for each
of `REMINDERS`, and when the hung runs use all slots that are not reserved.
"""

from __future__ import annotations

import os
import signal
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, Protocol

from msgspec.structs import replace

from serfmp.events.environment import AgentEnvironment
from serfmp.events.invocation import Invocation
from serfmp.events.lanes import RESERVED_SLOTS, SLOTS
from serfmp.events.results import Result
from serfmp.events.scripts import Script, group_exists
from serfmp.events.spawn import SHELL, SHORTAGES, Spawner
from serfmp.events.windows_scripts import explain_failure
from serfmp.model.template import AGENT_NICE, LOAD_ID
from serfmp.plurals import counted
from serfmp.process.child import Child
from serfmp.process.loop import Loop
from serfmp.process.resources import describe_shortage
from serfmp.system.children import become_subreaper

STARTS_PER_ITERATION: Final = 4
"""Scripts started per loop iteration: 3 ms of work."""

EXITS_PER_ITERATION: Final = 64

RETRY_MIN: Final = 0.05
RETRY_MAX: Final = 1.0
"""Seconds until the next attempt after a start has failed because of a shortage. They double with each attempt."""

CHECK_PERIOD: Final = 1.0
"""Seconds between checks of background processes, of long runs, and of the agent's nice value."""

TERM_TIME: Final = 2.0
"""Seconds between SIGTERM and SIGKILL when the agent stops."""

KILL_TIME: Final = 1.0
"""Seconds after SIGKILL after which the worker exits, even if a process hangs in the kernel."""

STOP_POLL: Final = 0.02
"""Seconds between checks whether the worker can exit."""

REMINDERS: Final = (60.0, 300.0, 900.0)
"""Seconds after which the log reminds of a run."""

REMINDER_PERIOD: Final = 10.0
"""Seconds between two checks for reminders. Runs of one handler that are due in the same check share a line."""

NAMES_SHOWN: Final = 3
"""Maximum number of handlers that the line about used slots names."""

NAME_SHOWN: Final = 200
"""Maximum characters of a handler's name in these lines: the name of a handler without one is its command."""


class Invocations(Protocol):
    """The worker, as the runner sees it."""

    def next_invocation(self) -> Invocation | None:
        """Return the invocation whose script starts next."""

    def requeue(self, invocation: Invocation) -> None:
        """Take back an invocation whose script cannot be started now."""

    def on_result(self, invocation: Invocation, result: Result) -> None:
        """Handle the end of a run."""


class Runner:
    """The scripts of one worker process."""

    def __init__(self, child: Child, worker: Invocations) -> None:
        self._child = child
        self._loop = child.loop
        self._worker = worker
        config = child.config
        address = f"tls://{config.rpc_addr}" if config.rpc_tls_identity else config.rpc_addr
        rpc_access = self._for_renderers = {"SERF_RPC_ADDR": address, "SERF_RPC_AUTH": config.rpc_auth}
        self._environments = {flag: AgentEnvironment(os.environb, rpc_access, flag) for flag in (False, True)}
        """By whether they withhold secrets."""
        self._spawner = Spawner()
        self._running: dict[int, Script] = {}
        """By process group, oldest first."""
        self._background: set[int] = set()
        """Process groups whose script has ended."""
        self._retry_delay = 0.0
        """Seconds between attempts to start a script during a shortage; 0 without one."""
        self._retry_at = 0.0
        """Time of the next attempt."""
        self._stopping = False
        become_subreaper()
        self._watch = RunWatch(SLOTS - RESERVED_SLOTS, self._log)
        self._children = Children(self._loop, self._on_exit)
        self._nice = self._agent_nice()
        self._loop.call_every(CHECK_PERIOD, self._check)
        self._loop.before_wait.append(self._start_scripts)

    def rows(self) -> dict[str, list[dict[str, Any]]]:
        """Return a map for each run that has not ended, by the identity of its handler, for `serfmp handlers`."""
        rows: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        for script in self._running.values():
            given, result = script.invocation.given, script.result
            rows[script.invocation.spec.identity].append(
                {
                    "event": given.event,
                    "ltime": int(given.environment.get(f"SERF_{given.kind.upper()}_LTIME", 0)),
                    "pid": script.group,
                    "seconds": result.seconds,
                    "output": result.tail,
                    "output_size": result.total_size,
                }
            )
        return rows

    def stop(self, grace: float, on_stopped: Callable[[], None]) -> None:
        """Start nothing more, and end all process groups that are left after `grace` seconds.

        A second call without grace, when the supervisor has died, takes effect at once.
        """
        if not self._stopping:
            self._stopping = True
            self._wait_for_groups(on_stopped)
            self._loop.call_later(grace + TERM_TIME + KILL_TIME, on_stopped)
        elif grace:
            return
        self._loop.call_later(grace, lambda: self._signal_groups(signal.SIGTERM))
        self._loop.call_later(grace + TERM_TIME, lambda: self._signal_groups(signal.SIGKILL))

    # --- starting -----------------------------------------------------------------------------------------------------

    def _start_scripts(self) -> None:
        if self._stopping or self._loop.clock() < self._retry_at:
            return
        for _ in range(STARTS_PER_ITERATION):
            invocation = self._worker.next_invocation()
            if invocation is None or not self._start(invocation):
                break
            # Starting a script takes about as long as a short one runs: others may have ended.
            if self._running:
                self._children.collect()
        else:
            self._loop.skip_wait()  # there may be more to start
        self._spawner.restore_oom_score()

    def _start(self, invocation: Invocation) -> bool:
        """Start a script. Return False if the host has no resources for any script."""
        if invocation.spec.template:
            self._for_renderers.update({LOAD_ID: self._child.config.load_id, AGENT_NICE: str(self._nice)})
        environment = self._environments[
            invocation.spec.withholds_secrets(from_all=self._child.config.withhold_secrets)
        ]
        try:
            script = Script(self._loop, invocation, self._spawner, environment, self._nice, self._log)
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
            if error.errno in SHORTAGES:
                self._worker.requeue(invocation)
                self._wait_for_host(describe_shortage(error))
                return False
            self._worker.on_result(invocation, Result(error=f"fork/exec {error.filename or SHELL}: {reason}"))
            return True
        except ValueError:
            self._worker.on_result(invocation, Result(error=f"fork/exec {SHELL}: the script's text holds a NUL byte"))
            return True
        if self._retry_delay:
            self._retry_delay = 0.0
            self._log("Scripts can be started again")
        self._running[script.group] = script
        return True

    def _wait_for_host(self, reason: str) -> None:
        if not self._retry_delay:
            self._log(f"No script can be started: {reason}; the queued ones wait until it is possible")
        self._retry_delay = min(max(RETRY_MIN, 2 * self._retry_delay), RETRY_MAX)
        self._retry_at = self._loop.clock() + self._retry_delay
        self._loop.call_at(self._retry_at, self._loop.skip_wait)

    # --- running ------------------------------------------------------------------------------------------------------

    def _on_exit(self, pid: int, status: int) -> None:
        script = self._running.pop(pid, None)
        if script is None:
            return  # a background process of a script
        if group_exists(script.group):
            self._background.add(script.group)
        result = script.end(status)
        if result.code and not result.timed_out:
            result = replace(result, explanation=explain_failure(script.invocation.spec, result))
        self._worker.on_result(script.invocation, result)

    def _agent_nice(self) -> int:
        return os.getpriority(os.PRIO_PROCESS, 0) - self._child.added_nice

    def _check(self) -> None:
        self._nice = self._agent_nice()
        self._children.collect()
        self._background = {group for group in self._background if group_exists(group)}
        self._watch.check(self._running.values(), self._loop.clock())

    # --- stopping -----------------------------------------------------------------------------------------------------

    def _signal_groups(self, number: signal.Signals) -> None:
        for script in self._running.values():
            name = script.invocation.spec.title
            self._log(f"Script '{name}' still runs while the agent stops; it gets {number.name}")
        self._check()
        for group in self._background | self._running.keys():
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def _wait_for_groups(self, on_stopped: Callable[[], None]) -> None:
        self._check()
        if self._background or self._running:
            self._loop.call_later(STOP_POLL, lambda: self._wait_for_groups(on_stopped))
        else:
            on_stopped()

    def _log(self, text: str) -> None:
        self._child.log("WARN", "agent", text)


class RunWatch:
    """Logs runs that last long, and when they use all `slots`."""

    def __init__(self, slots: int, log: Callable[[str], None]) -> None:
        self._slots = slots
        self._log = log
        self._checked_at = 0.0
        """When reminders were last due."""
        self._was_full = False
        self._reported = False
        """Whether the log says that all slots are used."""

    def check(self, scripts: Iterable[Script], now: float) -> None:
        """Log what is due."""
        running = list(scripts)
        if now - self._checked_at >= REMINDER_PERIOD:
            self._remind(running, now)
            self._checked_at = now
        is_full = len(running) >= self._slots
        # A burst of short runs also uses all slots, but not in two checks in a row.
        if is_full and self._was_full and not self._reported:
            self._reported = True
            self._report_full(running, now)
        elif len(running) <= self._slots // 2:
            self._reported = False
        self._was_full = is_full

    def _remind(self, running: Iterable[Script], now: float) -> None:
        due: dict[tuple[str, float], list[Script]] = {}
        for script in running:
            for after in REMINDERS:
                if self._checked_at < script.started_at + after <= now:
                    due.setdefault((script.invocation.spec.title, after), []).append(script)
        for (name, after), scripts in due.items():
            others = f" and {counted(len(scripts) - 1, 'more run')}" if len(scripts) > 1 else ""
            self._log(
                f"Script '{name[:NAME_SHOWN]}' still runs after {after / 60:g} min: pid {scripts[0].group}, "
                f"event '{scripts[0].invocation.given.event}'{others}; see: serfmp handlers -verbose"
            )

    def _report_full(self, running: Iterable[Script], now: float) -> None:
        counts = Counter(script.invocation.spec.title for script in running)
        longest = max(now - script.started_at for script in running)
        names = ", ".join(f"'{name[:NAME_SHOWN]}' ({count})" for name, count in counts.most_common(NAMES_SHOWN))
        self._log(
            f"All {self._slots} places for scripts are taken, the longest for {longest:.0f} s: handlers that already "
            f"run wait until a script ends. Most are of {names}. End them (serfmp handlers -verbose shows their pids), "
            "and set 'timeout' for these handlers"
        )


class Children:
    """Calls `on_exit(pid, status)` for each child process that exits: scripts, and orphans of scripts.

    SIGCHLD wakes the loop, which then collects all of them. A descriptor for each child would show which one it was,
    but costs six system calls per child. A process can have only one instance.
    """

    def __init__(self, loop: Loop, on_exit: Callable[[int, int], None]) -> None:
        self._loop = loop
        self._on_exit = on_exit
        self._reader, writer = os.pipe()
        for end in (self._reader, writer):
            os.set_blocking(end, False)
        # Before the handler: otherwise a signal between the two statements would not wake the loop.
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.siginterrupt(signal.SIGCHLD, False)
        loop.add(self._reader, self._on_signal)

    def collect(self) -> None:
        """Collect the children that have exited."""
        for _ in range(EXITS_PER_ITERATION):
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            self._on_exit(pid, status)
        self._loop.call_soon(self.collect)

    def _on_signal(self, _events: int) -> None:
        with suppress(BlockingIOError):
            os.read(self._reader, 4096)
        self.collect()
