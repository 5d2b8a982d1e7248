"""The state of `serfmp top`: order, filter, selected member, last events and probes. It draws nothing."""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from typing import Final, TypeVar

from msgspec import Struct, convert, structs

from serfmp.cli import Plain
from serfmp.cli.commands.top.polling import PolledState
from serfmp.cli.commands.top.rows import ShownEvent, ShownHandler, ShownMember, ShownProcess, ShownService
from serfmp.client.bus_monitor import BusMessage, BusMonitor, Gap
from serfmp.model.check_status import CheckStatus
from serfmp.model.owned_tags import Drain
from serfmp.model.services.instances import ServiceState, read_instances, states_by_service
from serfmp.model.services.texts import describe_checks, describe_drains
from serfmp.model.stats import AgentStats
from serfmp.services.outages import find_outages, services_before_leave
from serfmp.wire.address import join_host_port

_Row = TypeVar("_Row", bound=Struct)

RECENT: Final = 200
"""Number of events kept."""

PROBES: Final = 500
"""Number of recent probe results from which the round-trip time statistics are computed."""

_SORT_KEYS: Final = {"n": "name", "s": "status", "r": "rtt", "a": "age"}
_STATUS_ORDER: Final = {"failed": 0, "leaving": 1, "alive": 2, "left": 3}
_QUIET: Final = frozenset({"bus", "metric", "log", "probe"})
"""Monitor bus topic prefixes that are left out of the event list."""

_TABLES: Final = frozenset(
    {"member.row", "member.table", "handler.table", "process.table", "check.table", "drain.table"}
)
"""Monitor bus topics that carry state updates, and so are left out of the event list."""

_LATENESS: Final = "serfmp.loop.late_ms."
"""Name prefix of the event loop lag gauge, which every metrics report contains. The process name follows."""


def _read(kind: type[_Row], row: Mapping[str, object]) -> _Row:
    """Convert a monitor bus row to the struct `kind`, ignoring keys that newer agents have added."""
    return kind(**{field.name: row[field.name] for field in structs.fields(kind) if field.name in row})


class TopState:
    """The UI state of `serfmp top`, updated by key presses and monitor bus messages."""

    def __init__(self, monitor: BusMonitor | PolledState, sort: str = "name", text: str = "") -> None:
        self.monitor = monitor
        self.has_bus = not isinstance(monitor, PolledState)
        """Whether data comes from the monitor bus. RPC polling lacks events, probes, queues and processes."""
        self.sort = sort
        self.filter = text
        self.typing = False
        """Whether the user is typing the filter."""
        self.help = False
        """Whether the keyboard shortcuts are shown instead of the view."""
        self.is_behind = False
        """Whether the last redraw left messages from the agent unprocessed."""
        self.selected = ""
        """Name of the selected member."""
        self.has_details = False
        """Whether the details of the selected member are shown."""
        self.recent: deque[ShownEvent] = deque(maxlen=RECENT)
        self.probes: deque[tuple[str, bool, float]] = deque(maxlen=PROBES)
        """Recent probes, as (bus topic, whether the duration is a round-trip time, duration in seconds)."""
        self.frozen: list[ShownMember] | None = None
        """The snapshot of the members that is shown while paused; otherwise None."""
        self._reported_gauges: set[str] = set()

    @property
    def has_all_reports(self) -> bool:
        """Whether each running process has reported its metrics since this program started."""
        return all(_LATENESS + row.name in self._reported_gauges for row in self.processes() if row.pid)

    def members(self) -> list[ShownMember]:
        """Return the current members or, while paused, the snapshot taken when the pause began."""
        return convert(list(self.monitor.members.values()), list[ShownMember]) if self.frozen is None else self.frozen

    def handlers(self) -> list[ShownHandler]:
        """Return the agent's handlers."""
        return convert(self.monitor.handlers, list[ShownHandler])

    def processes(self) -> list[ShownProcess]:
        """Return the agent's processes."""
        return convert(self.monitor.processes, list[ShownProcess])

    def services(self) -> list[ShownService]:
        """Return a row for each service in the cluster, sorted by name.

        A row counts the service's instances in each state, and shows the results of this agent's own checks.
        """
        counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        departed = {}
        for row in self.members():
            departed[row.name] = services_before_leave(row.status, row.tags)
            tagged = states_by_service(read_instances(row.name, row.address, row.status, row.tags))
            for service, states in (tagged if row.services is None else row.services).items():
                counts[service].update(states)
        for outage in find_outages({name: map(ServiceState, found) for name, found in counts.items()}, departed):
            counts.setdefault(outage.service, Counter())  # also if all of its members have left
        rows = [_read(CheckStatus, row) for row in self.monitor.checks]
        checks = {row.service: describe_checks([one for one in rows if one.service == row.service]) for row in rows}
        return [
            ShownService(name, check=checks.get(name, ""), **{state.value: found[state] for state in ServiceState})
            for name, found in sorted(counts.items())
        ]

    def drains(self) -> str:
        """Return who has drained the agent's node and why, or "" if it is not drained."""
        return describe_drains(_read(Drain, row) for row in self.monitor.drains)

    def lateness_ms(self) -> dict[str, float]:
        """Return each agent process's event loop lag over the last second, in milliseconds."""
        gauges = self.monitor.gauges.items()
        return {name.removeprefix(_LATENESS): value for name, value in gauges if name.startswith(_LATENESS)}

    def take(self, item: BusMessage | Gap | None) -> None:
        """Update the state from a monitor bus message. Ignore gaps and None."""
        if not isinstance(item, BusMessage):
            return
        family = item.topic.partition(".")[0]
        if family == "probe":
            self.probes.append((item.topic, bool(item.body["timed"]), float(item.body["seconds"])))
        elif item.topic == "metric.values":
            self._reported_gauges.update(name for name in item.body["gauges"] if name.startswith(_LATENESS))
        if self.frozen is None and family not in _QUIET and item.topic not in _TABLES:
            self.recent.append({"topic": item.topic, "time": item.time, "ltime": item.ltime, "body": dict(item.body)})

    def press(self, key: str) -> bool:
        """Process a key. Return False to quit."""
        if self.typing:
            self._type(key)
            return True
        match key:
            case "q":
                return False
            case "p" | " ":
                self.frozen = self.members() if self.frozen is None else None
            case "?" | "h":
                self.help = not self.help
            case "/":
                self.typing, self.filter = True, ""
            case "n" | "s" | "r" | "a":
                self.sort = _SORT_KEYS[key]
            case "up" | "down" | "k" | "j":
                names = [row.name for row in self.rows()]
                place = names.index(self.selected) if self.selected in names else -1
                step = 1 if key in {"down", "j"} else -1
                self.selected = names[max(0, min(len(names) - 1, place + step))] if names else ""
            case "enter" if self.selected:
                self.has_details = not self.has_details
            case "escape":
                self.has_details = self.help = False
        return True

    def _type(self, key: str) -> None:
        if key in {"enter", "escape"}:
            self.typing = False
            if key == "escape":
                self.filter = ""
        elif key == "delete":
            self.filter = self.filter[:-1]
        elif len(key) == 1 and key.isprintable():
            self.filter += key

    def rows(self) -> list[ShownMember]:
        """Return the members to show, in order."""
        found = [
            row
            for row in self.members()
            if self.filter in row.name or any(self.filter in f"{key}={value}" for key, value in row.tags.items())
        ]
        keys = {
            "name": lambda row: row.name,
            "status": lambda row: (_STATUS_ORDER.get(row.status, 9), row.name),
            "rtt": lambda row: (-(row.round_trip or -1.0), row.name),
            "age": lambda row: (-(row.since or 0.0), row.name),
        }
        return sorted(found, key=keys[self.sort])

    def latency(self) -> dict[str, float | int]:
        """Return the number of probes, the number of those without a direct ack, and round-trip times in seconds."""
        trips = sorted(seconds for _, timed, seconds in self.probes if timed)
        missed = sum(topic != "probe.acked" for topic, _, _ in self.probes)
        figures: dict[str, float | int] = {"probes": len(self.probes), "missed": missed}
        if trips:
            figures |= {"p50": trips[len(trips) // 2], "p99": trips[int(len(trips) * 0.99)], "max": trips[-1]}
        return figures

    def health_score(self) -> int:
        """Return the agent's Lifeguard health score. The gauge exists only once the score has changed."""
        score = self.monitor.gauges.get("memberlist.health.score")
        return self.stats().health_score if score is None else int(score)

    def stats(self) -> AgentStats:
        """Return the statistics that came with the last snapshot."""
        return AgentStats({"serf": self.monitor.table.get("stats", {})})

    def to_map(self) -> Plain:
        """Return everything that the view shows, for JSON."""
        now, monitor = time.time(), self.monitor
        return {
            "node": monitor.table.get("node", ""),
            "time": now,
            "lifecycle": monitor.table.get("lifecycle", ""),
            "health_score": self.health_score(),
            "members": [
                {
                    "name": row.name,
                    "address": join_host_port(row.address, row.port),
                    "status": row.status,
                    "tags": row.tags,
                    "round_trip": row.round_trip,
                    "incarnation": row.probe.incarnation if row.probe else None,
                    "age": row.age(now),
                }
                for row in self.rows()
            ],
            "probes": self.latency(),
            "lateness_ms": self.lateness_ms(),
            "queues": monitor.queues,
            "handlers": monitor.handlers,
            "processes": monitor.processes,
            "recent": [{**item} for item in self.events()],
            "services": [structs.asdict(service) for service in self.services()],
            "checks": monitor.checks,
            "drains": monitor.drains,
        }

    def events(self) -> list[ShownEvent]:
        """Return recent events, oldest first, including those from before `serfmp top` started."""
        # Processes report in batches, so a message can be older than events of the snapshot, or be in a later one.
        seen = {(item["topic"], item["time"]) for item in self.recent}
        snapshot = [item for item in self.monitor.table.get("recent", ()) if item["topic"] not in _TABLES]
        before = [item for item in snapshot if (item["topic"], item["time"]) not in seen]
        return sorted([*before, *self.recent], key=lambda item: item["time"])
