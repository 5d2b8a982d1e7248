"""Puts a small fleet through the incidents of an ordinary month, one host at a time, while events flow.

The real `Handover` writes and reads real files, so it decides what each start takes over. Handlers are idle, so no
queue is lost. Long absences are not simulated: their events are sent as a burst, and then made older.
"""

from __future__ import annotations

import os
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from random import Random

import msgspec
from msgspec.structs import force_setattr, replace

from serfmp.agent.handover import Handover, WorkerMemory
from serfmp.config.handlers import parse_handlers
from serfmp.config.settings import AgentConfig
from serfmp.detector.journal import RESUMED, Resumed
from serfmp.events.handlers import backlog_marks
from serfmp.events.handlers.drops import DropRecords, list_losses
from serfmp.model.members import Lifecycle
from serfmp.model.requests import JoinRequest
from serfmp.process import table
from serfmp.process.loop import Loop
from serfmp.wire.snapshot import SnapshotState
from tests.harness.virtual_time import VirtualTime
from tests.simulator.cluster import Cluster

SEEDS = "127.0.0.1:7946", "127.0.0.2:7946"
EPOCH = 1_800_000_000.0
NAMES = "purge", "purge", "purge", "vacuum", "report"
"""The first host takes `vacuum`, the others `purge`, and none `report`."""

JOIN_DELAYS = 0.0, 0.06, 1.5
"""Seconds until an agent joins its seeds. With a check, that precedes its rejoin. A seed command takes longest."""


class Incident(Enum):
    RESTART = "restart"
    REBOOT = "reboot"
    LATE_LINK = "reboot with a late link"
    KILL = "kill"
    POWER_CUT = "power cut"
    DETECTOR = "crash of the detector"
    CUT_OFF = "cut off for a minute"
    SLEEP = "suspended for hours"
    NEW_HOST = "new host with a boot event"
    LONG_STOP = "off for an hour"


WINDOWS = {Incident.KILL: 0.1, Incident.POWER_CUT: 5.0}
"""Seconds before an incident whose events the snapshot may lack, so that they can run twice."""


@dataclass
class Outcome:
    """What happened to the events that were due during an incident, by number."""

    due: int = 0
    lost: list[int] = field(default_factory=list)
    too_old: list[int] = field(default_factory=list)
    """Those that the rule drops."""
    counted: int = 0
    repeated: list[int] = field(default_factory=list)
    """Those that ran twice, although they were outside the window."""
    unexpected: list[int] = field(default_factory=list)
    """Those that ran during a later incident, or on a host that came later."""


class Server:
    """A simulated host with one handler, and the files that its supervisor keeps."""

    def __init__(self, month: Month, name: str, takes: str) -> None:
        self._month, self._cluster = month, month.cluster
        self.host, self.takes = self._cluster.add(name), takes
        self._cluster.crash(self.host)
        self.host.configure(replace(self.host.config, seeds=SEEDS, rejoins=True))
        self.host.snapshot = SnapshotState()
        self._snapshot_file = month.directory / name
        self._config = AgentConfig(
            node=name, snapshot_path=str(self._snapshot_file), retry_join=SEEDS, returns_after_leave=True
        )
        self._handlers = parse_handlers([{"name": "work", "on": [f"user:{takes}"], "run": "true"}])
        self._boots = 0
        self.owed: set[int] = set()
        self.ran: Counter[int] = Counter()
        self.may_repeat: set[int] = set()
        self.counted = 0

    def start(self, join_delay: float) -> None:
        host, cluster = self.host, self._cluster
        self._journal = table.create("journal")
        self._worker = WorkerMemory("worker-0", 0, table.create("ledger"), self._handlers)
        loop, boot = Loop(lambda: host.now, VirtualTime()), str(self._boots)
        self._handover = Handover(
            loop, self._journal, lambda *_: None, self._month.read_wall_clock, lambda: boot, lambda: cluster.now
        )
        self._handover.take_over(self._config, [self._worker])
        resumed = dict(table.Table(self._journal).items())[RESUMED]
        table.Table(self._journal).write([(RESUMED, None)])
        host.resumed, host.writes_snapshot = msgspec.convert(resumed, Resumed, builtin_types=(bytes,)), True
        ledger = self._worker.open()
        self.counted += DropRecords(ledger).get("work").number
        (mark,) = backlog_marks.make_marks(self._config, ledger, DropRecords(ledger), [])
        backlog_marks._write_mark(backlog_marks._find_path(self._config.handover_prefix, "work"), mark, 0.0)
        cluster.replace_agent(host)
        life = host.life

        def join() -> None:
            if host.life == life and host.core is not None and not host.core.serf.has_reached_seed:
                cluster.request(host, JoinRequest(SEEDS, replay=False, needs_others=True))

        cluster.scheduler.after(join_delay, join)

    def stop(self, *, for_boot: bool) -> None:
        host, cluster = self.host, self._cluster
        if for_boot:
            cluster.leave(host)
            host.writes_snapshot = False  # the file ends with the leave
            assert cluster.run_until(lambda: host.running_core.lifecycle is Lifecycle.LEFT, 20)
        # The workers end before the detector.
        self.collect()
        taken = host.delivered["rpc"]
        cluster.run(0.5)
        host.running_core.flush_events()
        host.end_iteration()
        if not for_boot:
            self.collect()  # the next agent resumes their runs
            taken = host.delivered["rpc"]
        self._touch_snapshot()
        table.Table(self._journal).write([*host.saved.items(), (("acknowledged", "worker-0"), taken)])
        self._handover.hand_over(self._config, [self._worker], has_started=True)
        self._end(is_boot=for_boot)

    def kill(self, window: float, *, is_boot: bool) -> None:
        """End the agent after `window` seconds, whose events do not reach the snapshot."""
        self.collect()
        self._touch_snapshot()
        earlier, snapshot = set(self.ran), deepcopy(self.host.snapshot)
        self._cluster.run(window)
        self.collect()
        self.may_repeat |= self.ran.keys() - earlier
        self.host.snapshot = snapshot
        self._end(is_boot=is_boot)

    def _touch_snapshot(self) -> None:
        self._snapshot_file.touch()
        os.utime(self._snapshot_file, (self._month.read_wall_clock(),) * 2)

    def _end(self, *, is_boot: bool) -> None:
        self._boots += is_boot
        self._cluster.crash(self.host, silent=is_boot)
        self.close()

    def close(self) -> None:
        os.close(self._journal)
        os.close(self._worker.descriptor)

    def collect(self) -> None:
        """Count the runs and drops that the worker has had since the last call."""
        host = self.host
        self.ran.update(int(payload) for name, payload in host.user_events() if name == self.takes)
        self.counted += sum(loss.number for notice in host.missed for loss in list_losses(self._handlers[0], notice))
        host.missed.clear()
        for events in host.events.values():
            events.clear()
        self._cluster.acknowledge(host)


class Month:
    """A fleet of `size` hosts. The seed chooses the events, the affected hosts and the timing."""

    def __init__(self, seed: int, size: int, directory: Path) -> None:
        self._rng, self.cluster, self.directory = Random(seed), Cluster(seed), directory
        self._servers: list[Server] = []
        self._sent, self._skipped_s = 0, 0.0
        self._senders: list[Server] = []
        for number in range(size):
            self._servers.append(Server(self, f"host{number}", "purge" if number else "vacuum"))
            self._servers[-1].start(0.06)
        self.cluster.run(5)
        self._send_steadily()

    def close(self) -> None:
        for server in self._servers:
            server.close()

    def read_wall_clock(self) -> float:
        return EPOCH + self.cluster.now + self._skipped_s

    def _send(self, name: str, through: Server) -> None:
        for server in self._servers:
            if server.takes == name:
                server.owed.add(self._sent)
        self.cluster.send_event(through.host, name, b"%d" % self._sent)
        self._sent += 1

    def _send_steadily(self) -> None:
        # Slowly enough that two events never share a Lamport time, which would hide the loss of one.
        if self._senders:
            self._send(self._rng.choice(NAMES), self._rng.choice(self._senders))
        self.cluster.scheduler.after(self._rng.uniform(0.8, 3), self._send_steadily)

    def _skip_hours(self, hours: int) -> None:
        """Send three events for each minute, and make all events so far that much older."""
        (sender, *_), self._senders = self._senders, []
        for number in range(180 * hours):
            self._send(self._rng.choice(NAMES), sender)
            if not number % 20:
                self.cluster.run(0.05)
        self.cluster.run(3)
        self._skipped_s += 3600 * hours
        for host in self.cluster.running:
            host.running_core.serf._started_at -= 3600 * hours
            for event in host.running_core.serf.events.ring.messages():
                force_setattr(event, "time", event.time - 3600 * hours)
        self._senders = [sender]

    def suffer(self, incident: Incident) -> Outcome:
        """Let an incident happen to one host, and wait until the fleet has recovered."""
        cluster, rng = self.cluster, self._rng
        server = rng.choice(self._servers)
        host, others = server.host, [one for one in self._servers if one is not server]
        self._senders = others
        cluster.run(rng.uniform(3, 8))
        outcome = Outcome()
        match incident:
            case Incident.RESTART:
                server.stop(for_boot=False)
                cluster.run(rng.uniform(1, 5))
            case Incident.REBOOT | Incident.LATE_LINK:
                server.stop(for_boot=True)
                cluster.run(rng.uniform(20, 60))
            case Incident.KILL | Incident.POWER_CUT:
                server.kill(WINDOWS[incident], is_boot=incident is Incident.POWER_CUT)
                cluster.run(rng.uniform(2, 60))
            case Incident.DETECTOR:
                cluster.kill(host)
            case Incident.SLEEP:
                host.suspend(70)
                self._isolate(server)
                self._skip_hours(4)
                cluster.run(60)
                cluster.network.heal()
                cluster.run(10)
            case Incident.NEW_HOST:
                self._add_host()
            case Incident.LONG_STOP:
                server.stop(for_boot=True)
                self._skip_hours(1)
                outcome.too_old = sorted(server.owed - server.ran.keys())
                cluster.run(20)
        if incident in {Incident.LATE_LINK, Incident.CUT_OFF}:
            self._isolate(server)
        if host.core is None:
            server.start(rng.choice(JOIN_DELAYS))
        if incident in {Incident.LATE_LINK, Incident.CUT_OFF}:
            cluster.run(60)
            cluster.network.heal()
        assert cluster.run_until(lambda: cluster.is_whole, 120)
        self._settle(outcome)
        if incident is Incident.NEW_HOST:  # a pair stays a pair
            self._servers.pop().stop(for_boot=True)
        return outcome

    def _isolate(self, server: Server) -> None:
        self.cluster.network.partition(
            [server.host.name], [one.host.name for one in self._servers if one is not server]
        )

    def _add_host(self) -> None:
        self._senders = []
        self.cluster.run(3)
        new = Server(self, f"host{len(self._servers)}", "purge")
        self._servers.append(new)
        new.start(self._rng.choice(JOIN_DELAYS))
        self._send("purge", new)
        self.cluster.run(3)

    def _settle(self, outcome: Outcome) -> None:
        self.cluster.run(10)
        self._senders = []
        self.cluster.run(35)  # a push/pull repairs what a host that was cut off lacks
        for server in self._servers:
            server.collect()
            outcome.due += len(server.owed)
            outcome.lost += sorted(server.owed - server.ran.keys())
            outcome.counted += server.counted
            outcome.repeated += [one for one, runs in server.ran.items() if runs > 1 + (one in server.may_repeat)]
            outcome.unexpected += sorted(server.ran.keys() - server.owed)
            server.owed, server.ran, server.counted = set(), Counter(), 0
