"""The rollout command's record of one target: its reported status and its scheduling phase, such as deferred."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from msgspec.structs import replace

from serfmp.rollout.messages import FAILURES, NodeStatus, RunState, describe_end


class Phase(Enum):
    """A target's scheduling state, as decided by the rollout driver."""

    PLANNED = auto()
    """The target is scheduled normally, or has already run."""
    STARTING = auto()
    """The target's turn has come, and it was asked to start."""
    DEFERRED = auto()
    """The target cannot start now, and has been moved to the end of the order."""
    SKIPPED = auto()
    """The operator excluded the target from this command."""
    ABSENT = auto()
    """The target went down or left before its handler could start."""
    PASSED_OVER = auto()
    """A rollback gave up on the target, and therefore cannot succeed."""


@dataclass(slots=True)
class Target:
    """The rollout command's record of one node. Change `phase` only through the methods."""

    phase: Phase = Phase.PLANNED
    reason: str = ""
    """Why the target was postponed or left out: a phrase such as "is not responding", or a member status ("left")."""
    stored: NodeStatus = field(default_factory=NodeStatus)
    """The latest status reported by the target."""
    judged: NodeStatus | None = None
    """A failure that the rollout command detected itself, such as the host vanishing."""
    conflict: str = ""
    """A phrase such as "is busy with another rollout", if the target's last reply reported a conflict."""
    is_claimed: bool = True
    """Whether the target has accepted the plan. Only a rollback can begin before all targets have accepted."""
    is_unused: bool = False
    """Whether the target is `ok` but receives no traffic, so that it cannot be a canary."""

    @property
    def counts(self) -> bool:
        """Whether the target counts toward the concurrency limit, the failure budget and the result."""
        return self.phase in {Phase.PLANNED, Phase.STARTING, Phase.DEFERRED}

    @property
    def may_serve(self) -> bool:
        """Whether to trust the target's advertised health. False if the target went down or is in another rollout."""
        # An absent target may be flapping, and as unreachable for clients as for the driver.
        return self.phase is not Phase.ABSENT and not self.conflict

    @property
    def is_started(self) -> bool:
        """Whether the target has reported a state other than `waiting`."""
        return self.stored.state is not RunState.WAITING

    @property
    def status(self) -> NodeStatus:
        """The status of the target's run, combining its reports with the driver's own observations."""
        return self.stored if self.stored.state in FAILURES else self.judged or self.stored

    def update(self, status: NodeStatus) -> None:
        """Store a reported status, unless a newer version has already arrived."""
        if status.version >= self.stored.version:
            self.stored = status

    def restore(self, result: NodeStatus) -> None:
        """Show the stored result of a target without orchestration. After a success, it needs no -skip."""
        self.stored = result
        if result.state is RunState.OK:
            self.phase = Phase.SKIPPED

    def mark_failed(self, state: RunState, reason: str) -> None:
        """Count the target as failed, regardless of what it reported."""
        self.judged = self.judged or replace(self.status, state=state, detail=describe_end(reason))

    def ask_to_start(self) -> None:
        """Record that the target was asked to run its handler."""
        if self.phase is Phase.PLANNED:
            self.phase = Phase.STARTING

    def return_from(self, phase: Phase) -> None:
        """Reset the target to `PLANNED` if it is currently in `phase`."""
        if self.phase is phase:
            self.phase, self.reason = Phase.PLANNED, ""

    def defer(self, reason: str) -> None:
        """Postpone the target until it is ready to start, and record why."""
        self.phase, self.reason = Phase.DEFERRED, reason

    def mark_absent(self, member_status: str) -> None:
        """Continue without the target, because it is down or has left."""
        self.phase, self.reason = Phase.ABSENT, member_status

    def pass_over(self, reason: str) -> None:
        """Skip this target in a rollback, and record why. The rollback continues, but can no longer succeed."""
        self.phase, self.reason, self.conflict = Phase.PASSED_OVER, reason, ""
