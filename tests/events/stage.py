"""Worker processes, with the test in the place of the supervisor and the detector."""

from __future__ import annotations

import os
import signal
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import zmq
from msgspec import structs

from serfmp.agent.child_process import Process, ProcessState
from serfmp.agent.handler_assignment import HandlerAssignment
from serfmp.config.handlers import parse_handlers
from serfmp.config.settings import AgentConfig
from serfmp.detector import plain
from serfmp.model.events import Event, HandlersChanged, UserEventReceived
from serfmp.process import frames, heartbeat, table
from serfmp.process.loop import Loop
from serfmp.process.resources import DESCRIPTORS
from serfmp.system.bus import Endpoints
from serfmp.system.descriptors import allow_descriptors
from tests.harness.core import CoreState, start_hub
from tests.harness.waiting import NeverHeld, eventually

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.detector.hub import Hub
    from serfmp.model.requests import Request, RequestId

DEADLINE_S = 60.0


class State(CoreState):
    """Passes requests to `on_request`."""

    def __init__(self, on_request: Callable[[RequestId, Request], None]) -> None:
        super().__init__()
        self._on_request = on_request

    def request(self, id: RequestId, request: Request, _now: float) -> None:
        self._on_request(id, request)


class Stage:
    """The workers run from the constructor to `close`. Their frames and log lines are read during `until`."""

    def __init__(self, config: AgentConfig, method: str = "fork") -> None:
        self.config = config
        self.method = method
        self._open_files = allow_descriptors(DESCRIPTORS)
        self.loop = Loop()
        self.log: list[str] = []
        self.statuses: dict[str, int] = {}
        """Wait statuses of the workers that have exited, by name."""
        self.requests: list[tuple[str, list[Any]]] = []
        """Kind and fields of the requests to the detector. All of them succeed."""
        self._temporary = tempfile.TemporaryDirectory(prefix="s")
        self.directory = Path(self._temporary.name)
        self._page = heartbeat.create()
        self._ledgers: dict[str, int] = {}
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._detector = SimpleNamespace(
            context=self._context, endpoints=Endpoints(str(self.directory)), generation=0, loop=self.loop
        )
        self._core = State(self._on_request)
        self.events = self._core.events
        self._hub = self._start_hub()
        self._assignment = HandlerAssignment(config.workers)
        self._assignment.assign(parse_handlers(config.event_handlers))
        self.processes: dict[str, Process] = {}
        self._add_workers()
        self.until(lambda: all(p.state is ProcessState.SERVING for p in self.processes.values()), "all serve")

    def start_detector(self) -> None:
        """Start the next generation of the detector, which knows what the one before knew."""
        self._hub._socket.close()
        self._hub = self._start_hub()
        for process in self.processes.values():
            process.send(frames.Restarted("detector", self._detector.generation))

    def start(self, name: str) -> None:
        """Start the first or the next generation of a worker."""
        process = self.processes[name]
        self.statuses.pop(name, None)
        process.start(
            self.loop,
            self.method,
            self._on_frame,
            self._on_line,
            self._on_end,
            endpoints=Endpoints(str(self.directory)),
            open_files=self._open_files,
            generations={"detector": self._detector.generation},
            config=self.config.to_plain(),
            handlers=tuple(self._assignment.handlers[name]),
        )

    def reload(self, *handlers: Any) -> None:
        """Replace the handlers, as a reload does."""
        changed = self._assignment.assign(parse_handlers(handlers))
        self.publish(HandlersChanged(len(self.events) + 1, dict(changed)))
        self._add_workers()

    def publish(self, *events: Event | HandlersChanged) -> None:
        """Publish events as the detector does."""
        self.events += events
        self._hub.publish_events()

    def user_events(self, *names: str) -> None:
        """Publish user events with these names, without payload."""
        first = len(self.events) + 1
        self.publish(
            *(UserEventReceived(first + n, first + n, name, b"", coalesce=False) for n, name in enumerate(names))
        )

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        """Run the event loop until the condition is true."""

        def run_once() -> Any:
            self._hub.send_snapshots()
            self.loop.call_later(0.005, lambda: None)
            self.loop.run_once()
            return condition()

        try:
            return eventually(run_once, DEADLINE_S, what, interval_s=0.0)
        except NeverHeld as error:
            error.add_note("\n".join(["Last lines of the log:", *self.log[-8:]]))
            raise

    def logged(self, *parts: str) -> list[str]:
        """Return the log lines that contain all these texts."""
        return [line for line in self.log if all(part in line for part in parts)]

    def kill(self, name: str) -> None:
        """SIGKILL a worker, and wait for its end."""
        self.processes[name].signal(signal.SIGKILL)
        self.until(lambda: name in self.statuses, f"{name} is dead")

    def restart(self, name: str) -> None:
        """SIGKILL a worker, and start its next generation at once."""
        self.kill(name)
        self.start(name)

    def stop(self, grace_s: float) -> bool:
        """Stop all workers as the supervisor does. Return whether all have exited with code 0."""
        for process in self.processes.values():
            process.send(frames.Stop(grace_s))
        self.until(lambda: len(self.statuses) == len(self.processes), "all have stopped")
        return not any(self.statuses.values())

    def close(self) -> None:
        """Stop all workers, so that they end their scripts."""
        for process in self.processes.values():
            process.send(frames.Stop(0.0))
        try:
            self.until(lambda: not any(p.running for p in self.processes.values()), "all have ended")
        finally:
            for name, process in self.processes.items():
                if process.running:
                    self.kill(name)
            self._context.destroy(linger=0)
            for descriptor in (self._page, *self._ledgers.values()):
                os.close(descriptor)
            self._temporary.cleanup()

    @property
    def acknowledged(self) -> int:
        """The last event that all workers have acknowledged."""
        self._hub.send_delayed()
        return min(self._core.acknowledged.get(name, 0) for name in self.processes)

    # --- internals ----------------------------------------------------------------------------------------------------

    def _start_hub(self) -> Hub:
        self._detector.generation += 1
        return start_hub(self._detector, self._core)

    def _add_workers(self) -> None:
        for name in sorted(self._assignment.handlers.keys() - self.processes.keys()):
            self._ledgers[name] = table.create(name)
            self._core.acknowledged[name] = max(0, len(self.events) - 1)
            descriptors = {"heartbeat": self._page, "ledger": self._ledgers[name]}
            self.processes[name] = Process("worker", int(name[-1]), len(self.processes), descriptors)
            self.start(name)

    def _on_request(self, id: RequestId, request: Request) -> None:
        kind, *fields = plain.to_plain(request)
        self.requests.append((kind, fields))
        self._hub.answer(id[0], id[1], frames.AnswerFrame(id[2], None, ""))

    def _on_frame(self, process: Process, frame: Any) -> None:
        if isinstance(frame, frames.Ready):
            process.state = ProcessState.SERVING

    def _on_line(self, _when: float, level: str, component: str, text: str) -> None:
        self.log.append(f"[{level}] {component}: {text}")

    def _on_end(self, process: Process, status: int) -> None:
        self.statuses[process.name] = status


def stage_config(*handlers: str | dict[str, Any], **changes: Any) -> AgentConfig:
    """Return the configuration of an agent with these handlers."""
    return structs.replace(AgentConfig(node="alpha", event_handlers=handlers, log_level="DEBUG"), **changes)


def unhindered(script: str) -> dict[str, Any]:
    """Return a handler of user events for hundreds of runs. With the usual nice value, other tests would starve it."""
    return {"on": ["user"], "run": script, "nice": 0}


def process_is_there(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return (
            Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace").rpartition(")")[2].split()[0] != "Z"
        )
    except (FileNotFoundError, ProcessLookupError):
        return False
