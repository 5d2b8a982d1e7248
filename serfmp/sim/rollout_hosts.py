"""Hosts for simulated rollouts: tagged nodes with a disk, Serf agents, and the commands of operators.

They run the real state machines of `serfmp.rollout`, with encoded messages. Gossip is reduced to what a rollout
notices of it: a query reaches each node once or not at all, possibly late, and a response counts only until the
query's timeout. Each host has a monotonic clock with a speed of its own, and a wall clock that is wrong and jumps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final

from serfmp.errors import UserError
from serfmp.rollout.messages import QUERY, EndRun, NodeStatus, Reply, RolloutTask, decode, decode_request, encode
from serfmp.rollout.node import RolloutNode
from serfmp.rollout.records import RunRecord
from serfmp.rollout.runs import RunEnd
from serfmp.rollout.steps import Procedure, RolloutDriver, RolloutQuery
from serfmp.sim.network import Network, Scheduler

COMMAND_TICK: Final = 0.25
"""Seconds between two polls of a command that gets no answers."""

SERF_RUN: Final = 8.0
"""Longest run of a Serf agent in seconds. It is below every timeout, because later runs have no guarantee."""


@dataclass(slots=True)
class TrueRun:
    """What really happened on one node for one rollout."""

    handler_runs: int = 0
    is_busy: bool = False
    """Whether the node is between its start and its end."""
    has_succeeded: bool = False
    """Whether the handler has succeeded, or a reboot has ended it."""
    has_failed: bool = False
    """Whether anything went wrong: the handler, a check, the host."""
    has_rebooted: bool = False
    is_drained: bool = False


@dataclass(slots=True)
class RolloutWorld:
    """What all hosts of a history share."""

    rng: Random
    scheduler: Scheduler
    network: Network
    on_start: Callable[[str, str], None]
    """Gets ID and node right before the node takes its place in the window."""
    failure_rate: float
    nodes: dict[str, SimulatedTarget] = field(default_factory=dict)
    runs: dict[tuple[str, str], TrueRun] = field(default_factory=dict)

    def truth(self, rollout: str, node: str) -> TrueRun:
        """Return what has happened on a node."""
        return self.runs.setdefault((rollout, node), TrueRun())

    def begin(self, rollout: str, node: str) -> TrueRun:
        """Record that a node takes its place in the window."""
        run = self.truth(rollout, node)
        if not run.is_busy:
            self.on_start(rollout, node)
            run.is_busy = True
        return run

    def transmit(self, source: str, target: str, arrive: Callable[[], None]) -> None:
        """Deliver a packet, once, twice or never."""
        for delay in self.network.packet_delays(source, target):
            self.scheduler.after(delay, arrive)


class SimulatedClocks:
    """The clocks and timers of a process. Timers end with it."""

    def __init__(self, world: RolloutWorld, name: str) -> None:
        self.world = world
        self.name = name
        self.is_up = True
        self._generation = 0
        self._speed = world.rng.uniform(0.98, 1.02)
        self._origin = world.rng.uniform(0, 1e6)
        self.wall_offset = 1.7e9 + world.rng.uniform(-1e5, 1e5)

    def now(self) -> float:
        """Return the monotonic time."""
        return self._origin + self._speed * self.world.scheduler.now

    def wall_time(self) -> float:
        """Return the wrong time of day."""
        return self.wall_offset + self.world.scheduler.now

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call `callback()` later, unless the process dies first."""
        generation = self._generation
        self.world.scheduler.after(
            seconds / self._speed, lambda: callback() if generation == self._generation else None
        )

    def crash(self) -> None:
        """Kill the process."""
        self.is_up = False
        self._generation += 1


class SimulatedTarget(SimulatedClocks):
    """A Serf agent: it runs the handler for each plain query, and responds if that succeeds."""

    def __init__(self, world: RolloutWorld, name: str) -> None:
        super().__init__(world, name)
        self.tags: dict[str, str] = {}
        self.status = "alive"

    def receive(self, query: RolloutQuery, respond: Callable[[bytes], None]) -> None:
        """Handle a query. The payload of a plain one is the ID of its rollout."""
        if query.name == QUERY:
            return
        run = self.world.begin(query.payload.decode(), self.name)
        run.handler_runs += 1

        def end() -> None:
            run.is_busy = False
            run.has_succeeded = self.world.rng.random() >= self.world.failure_rate
            run.has_failed |= not run.has_succeeded
            if run.has_succeeded:
                respond(b"done\n")

        self.call_later(self.world.rng.uniform(0, SERF_RUN), end)

    def crash(self) -> None:
        """Kill the agent with its handlers."""
        super().crash()
        for (_, node), run in self.world.runs.items():
            if node == self.name and run.is_busy:
                run.is_busy, run.has_failed = False, True

    def restart(self, *, reboots: bool = False) -> None:
        """Start the agent again."""
        del reboots
        self.is_up = True


class SimulatedTagged(SimulatedTarget):
    """An agent with `orchestration`: the `RunHost` and `RecordDisk` of a real `RolloutNode`."""

    def __init__(self, world: RolloutWorld, name: str) -> None:
        super().__init__(world, name)
        self.tags = {"serfmp": "1"}
        self.boot = "0"
        self.files: dict[str, bytes] = {}
        self.disk_error = ""
        self.disk_delay = 0.0
        self.ended: set[str] = set()
        """The rollouts whose end it has confirmed."""
        self._healthy_at = 0.0
        self._node = RolloutNode(self, self, ())

    def receive(self, query: RolloutQuery, respond: Callable[[bytes], None]) -> None:
        """Handle a request."""
        request = decode_request(query.payload)

        def on_reply(reply: Reply) -> None:
            if isinstance(request, EndRun) and not (reply.error or reply.is_pending):
                self.ended.add(request.id)
            respond(encode(reply))

        self._node.handle(request, on_reply)

    def restart(self, *, reboots: bool = False) -> None:
        """Start the agent again, with what its disk has."""
        super().restart()
        if reboots:
            self.boot += "1"
            for (_, node), run in self.world.runs.items():
                run.has_rebooted |= node == self.name and run.handler_runs > 0
        self._node = RolloutNode(self, self, [decode(content, RunRecord) for content in self.files.values()])

    def save(self, record: RunRecord, done: Callable[[str], None]) -> None:
        """Write a record. A crash may come before the write, or between the write and its answer."""
        error, content = self.disk_error, encode(record)

        def write() -> None:
            if not error:
                self.files[record.id] = content
            self.call_later(self.world.rng.expovariate(30), lambda: done(error))

        self.call_later(self.disk_delay + self.world.rng.expovariate(30), write)

    def remove(self, rollout: str) -> None:
        """Remove a record."""
        del self.files[rollout]

    def check_handler(self, name: str) -> None:
        """Accept the only handler."""
        if name != "deploy":
            raise UserError(f"has no handler for query:{name}")

    def run(self, task: RolloutTask, on_end: Callable[[RunEnd], None]) -> None:
        """Run a handler that may fail, break the service, or reboot the host."""
        rng, run = self.world.rng, self.world.begin(task.id, self.name)
        run.handler_runs += 1
        seconds = rng.choice((0.01, 1.0, 12.0)) * rng.random()
        fails, breaks = rng.random() < self.world.failure_rate, rng.random() < self.world.failure_rate
        # The handler of a reboot may be ended at any moment.
        run.has_succeeded = task.reboot
        self._healthy_at = self.now() + (1e9 if breaks else seconds + rng.choice((0.0, 3.0)) * rng.random())
        run.has_failed |= breaks

        def reboot() -> None:
            self.crash()
            self.world.scheduler.after(rng.uniform(1, 10), lambda: None if self.is_up else self.restart(reboots=True))

        def end() -> None:
            run.has_succeeded, run.has_failed = not fails, run.has_failed or fails
            on_end(RunEnd("exit status 1" if fails else "", int(fails), b"output\n"))

        self.call_later(seconds, end)
        if task.reboot and not fails:
            self.call_later(seconds * rng.uniform(0.5, 1.5), reboot)

    def drain(self, task: RolloutTask, is_drained: bool, done: Callable[[str], None]) -> None:
        """Begin or end a drain."""
        if is_drained:
            self.world.begin(task.id, self.name)
        self.world.truth(task.id, self.name).is_drained = is_drained
        self.call_later(0.01, lambda: done(""))

    def begin_gate(self) -> None:
        """Do nothing: the health of the service is known."""

    def unverified(self, since: float) -> list[str]:
        """Return the service while it is broken."""
        del since
        return ["web: connection refused"] if self.now() < self._healthy_at else []

    def on_state(self, task: RolloutTask, status: NodeStatus) -> None:
        """Record the end of a run."""
        run = self.world.truth(task.id, self.name)
        if status.state in {"ok", "failed", "unhealthy", "interrupted"}:
            run.is_busy = False
        if status.state == "interrupted":
            run.has_failed = True
        if status.state == "ok" and task.gate and self._healthy_at > self.now() + 1e8:
            run.has_succeeded = False


class SimulatedCommand(SimulatedClocks):
    """One `serfmp rollout` on the host `name`: the `DriverHost` of a real `RolloutDriver`."""

    def __init__(self, world: RolloutWorld, name: str) -> None:
        super().__init__(world, name)
        self.token = world.rng.getrandbits(63)
        self.is_interrupted = False
        self.on_query: Callable[[RolloutQuery], None] = lambda _query: None

    def find_trouble(self, node: str) -> str:
        """Return whether a Serf agent is down."""
        return "" if self.world.nodes[node].is_up else "its status is failed"

    def drive(self, procedure: Procedure[None], on_done: Callable[[], None]) -> None:
        """Run a procedure. It also ends with the refusal of an unknown ID."""
        driver = RolloutDriver(procedure)

        def poll() -> None:
            if not self.is_up:
                return
            try:
                for query in driver.poll(self.now()):
                    self.on_query(query)
                    self._send(query, poll)
            except UserError:
                driver.is_done = True
            if driver.is_done:
                self.crash()
                on_done()

        def tick() -> None:
            self.call_later(COMMAND_TICK, tick)
            poll()

        tick()

    def _send(self, query: RolloutQuery, poll: Callable[[], None]) -> None:
        world, deadline = self.world, self.now() + query.timeout

        def deliver(node: SimulatedTarget) -> None:
            def on_response(payload: bytes) -> None:
                if self.is_up and self.now() <= deadline:
                    query.on_answer(node.name, payload, False)
                    poll()

            def respond(payload: bytes) -> None:
                world.transmit(node.name, self.name, lambda: on_response(payload))

            if node.is_up:
                node.receive(query, respond)

        for name in query.nodes or world.nodes:
            delays = world.network.packet_delays(self.name, name)
            # Agents drop the second copy of a query. A restarted one does not, which requests must bear.
            for delay in delays if query.name == QUERY else delays[:1]:
                world.scheduler.after(delay, partial(deliver, world.nodes[name]))
