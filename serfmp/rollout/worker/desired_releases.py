"""Gives `serfmp.rollout.node.catch_up` access to the agent's key-value store, member list and queries.

The worker imports this module and starts tracking members only once a rollout has stored a release, or the node has to
ask its peers.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from serfmp.model.members import Member, MemberStatus
from serfmp.model.owned_tags import ORCHESTRATION_FILTER
from serfmp.model.requests import QueryRequest
from serfmp.model.stale_view import COMPLETENESS_TABLE, Completeness
from serfmp.process import frames
from serfmp.process.table_copy import TableCopy
from serfmp.rollout.cluster import ClusterView, KnownMember
from serfmp.rollout.desired_release import DesiredRelease, read_releases
from serfmp.rollout.messages import QUERY
from serfmp.rollout.node.catch_up import CatchUp

if TYPE_CHECKING:
    from serfmp.process.child import Child
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.rollout.node.requests import RolloutNode
    from serfmp.rollout.node.run_host import RunHost
    from serfmp.rollout.steps import RolloutQuery
    from serfmp.values.worker.runs import ValueRuns

VIEW_AGE: Final = 0.4
"""Seconds for which a cluster view is cached. Building one is expensive in a large cluster."""


class DesiredReleases:
    """Lets `CatchUp` read the stored releases and member list, and send queries.

    Implements `ClusterAccess`. The caller must subscribe to the `completeness` table, and pass membership updates and
    query responses to `on_frame`.
    """

    def __init__(
        self, child: Child, detector: DetectorChannel, values: ValueRuns, host: RunHost, node: RolloutNode
    ) -> None:
        self._child = child
        self._detector = detector
        self._values = values
        self.completeness = TableCopy(COMPLETENESS_TABLE, Completeness)
        self.releases: dict[str, DesiredRelease] = {}
        self._members: dict[str, KnownMember] = {}
        self._incoming: dict[str, KnownMember] | None = None
        """The members received so far while a snapshot is arriving; otherwise None."""
        self._absent_since: dict[str, float] = {}
        self._view = ClusterView(())
        self._view_until = -math.inf
        self._queries: dict[int, RolloutQuery] = {}
        """The pending queries, keyed by request ID."""
        self._problems: list[str] = []
        self.catch_up = CatchUp(host, self, node)

    def read_values(self) -> None:
        """Reread the releases from the key-value store, and start installing any that this node lacks."""
        self.releases, problems = read_releases(self._values.entries.values())
        for problem in problems:
            if problem not in self._problems:
                self._child.log("WARN", "agent", f"Rollouts: {problem}")
        self._problems = problems
        self.catch_up.reconcile()

    def on_frame(self, frame: frames.Frame) -> None:
        """Apply a membership update, or deliver a query response to its callback."""
        match frame:
            case frames.QueryUpdate() if frame.kind == "response" and frame.number in self._queries:
                self._queries[frame.number].on_answer(frame.node, frame.payload)
            case frames.MemberRow(member):
                self._set(member)
                if member.name == self._child.config.node:
                    self.catch_up.reconcile()
            case frames.MemberRemoved(name):
                for members in (self._members, self._incoming or {}, self._absent_since):
                    members.pop(name, None)
            case frames.MemberRows(is_first, is_last, rows):
                if is_first:
                    self._incoming = {}
                for member in rows:
                    self._set(member)
                if is_last and self._incoming is not None:
                    self._members, self._incoming = self._incoming, None
                    self._absent_since = {name: at for name, at in self._absent_since.items() if name in self._members}
                    self.catch_up.reconcile()

    def _set(self, member: Member) -> None:
        members = self._members if self._incoming is None else self._incoming
        members[member.name] = KnownMember(member.name, member.status.label, member.tags, member.record)
        if member.status is MemberStatus.ALIVE:
            self._absent_since.pop(member.name, None)
        else:
            self._absent_since.setdefault(member.name, self._child.loop.clock())

    def own(self) -> KnownMember | None:
        """Return the local member; None until the member list has arrived."""
        return self._members.get(self._child.config.node)

    def view(self) -> ClusterView:
        """Return a snapshot of the members and their services, cached for `VIEW_AGE`."""
        now = self._child.loop.clock()
        if now >= self._view_until:
            since = now - self._child.config.last_list_timeout
            recent = {name for name, at in self._absent_since.items() if at > since}
            doubt = self.completeness.rows.get("", Completeness()).reason
            self._view, self._view_until = ClusterView(self._members.values(), doubt, recent), now + VIEW_AGE
        return self._view

    def values_doubt(self) -> str:
        """Return why the key-value store may be stale; "" if it is current."""
        return self._values.doubt

    def seconds_in_cluster(self) -> float:
        """Return the seconds since the agent first synchronized its key-value store."""
        return max(0.0, self._child.loop.clock() - self._values.synchronized_at)

    def send(self, query: RolloutQuery) -> None:
        """Send a query to other nodes. Send errors are ignored, because the caller repeats unanswered queries."""
        request = QueryRequest(QUERY, query.payload, query.nodes, ORCHESTRATION_FILTER, False, 0, query.timeout)
        number = self._detector.ask(request, lambda _start, _error: None)
        self._queries[number] = query
        self._child.loop.call_later(query.timeout, lambda: self._end_query(number))

    def _end_query(self, number: int) -> None:
        self._queries.pop(number, None)
