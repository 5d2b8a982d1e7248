"""What a driver knows about one target: its node's status, and its *phase*, which only the driver decides."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from msgspec.structs import replace

from serfmp.rollout.messages import FAILURES, NodeStatus, RunState, describe_end


class Phase(Enum):
    """What a driver does with a target."""

    PLANNED = auto()
    """It takes its turn, or has had it."""
    STARTING = auto()
    """It has a slot, and was asked to start."""
    DEFERRED = auto()
    """It cannot start now, and goes last (`deferrals`)."""
    SKIPPED = auto()
    """The operator has excluded it from this command."""
    ABSENT = auto()
    """It had failed or left before its handler could begin."""
    PASSED_OVER = auto()
    """A rollback has given up on it. That prevents a success."""


@dataclass(slots=True)
class Target:
    """One target of a driver. Only its methods change the phase."""

    phase: Phase = Phase.PLANNED
    reason: str = ""
    """Why it is deferred or passed over, as a phrase that follows its name. If it is absent, its member status."""
    stored: NodeStatus = field(default_factory=NodeStatus)
    """The newest status that it or its keeper has reported."""
    observed: NodeStatus | None = None
    """The status of an untagged target that this driver has sent its query. The keeper gets it afterwards."""
    judged: NodeStatus | None = None
    """A failure that this driver has seen, and that the target has not reported."""
    conflict: str = ""
    """Its phrase, if it last said that another rollout is running on it."""
    is_claimed: bool = True
    """False while it has not accepted the claim of a rollback."""
    is_unused: bool = False
    """Whether it is `ok`, but gets no requests. Then it is no canary."""

    @property
    def counts(self) -> bool:
        """Whether it counts for the window, the budget of failures and the result."""
        match self.phase:
            case Phase.PLANNED | Phase.STARTING | Phase.DEFERRED:
                return True
            case Phase.SKIPPED | Phase.ABSENT | Phase.PASSED_OVER:
                return False

    @property
    def may_serve(self) -> bool:
        """Whether its instances are as its tags say. Another rollout's handler may restart them at any moment."""
        match self.phase:
            case Phase.ABSENT:  # it may be flapping, and as unreachable for clients as for the driver
                return False
            case Phase.PLANNED | Phase.STARTING | Phase.DEFERRED | Phase.SKIPPED | Phase.PASSED_OVER:
                return not self.conflict

    @property
    def is_started(self) -> bool:
        """Whether it has reported that it is beyond `waiting`."""
        return self.stored.state is not RunState.WAITING

    @property
    def status(self) -> NodeStatus:
        """The best knowledge about its run."""
        reported = self.observed or self.stored
        return reported if reported.state in FAILURES else self.judged or reported

    def update(self, status: NodeStatus) -> None:
        """Take a reported status, unless a newer one has overtaken it."""
        if status.version >= self.stored.version:
            self.stored = status

    def judge(self, state: RunState, reason: str) -> None:
        """Count it as failed, whatever it has reported."""
        self.judged = self.judged or replace(self.status, state=state, detail=describe_end(reason))

    def ask_to_start(self) -> None:
        """Note that it was sent a request that can start it."""
        if self.phase is Phase.PLANNED:
            self.phase = Phase.STARTING

    def return_from(self, phase: Phase) -> None:
        """Make it `PLANNED` again if it is in this phase: its slot has closed, or it is free or back."""
        if self.phase is phase:
            self.phase, self.reason = Phase.PLANNED, ""

    def defer(self, reason: str) -> None:
        """Let it wait, or change why it waits."""
        self.phase, self.reason = Phase.DEFERRED, reason

    def lose(self, member_status: str) -> None:
        """Go on without it, because it has failed or left."""
        self.phase, self.reason = Phase.ABSENT, member_status

    def pass_over(self, reason: str) -> None:
        """Give up on it, because a rollback cannot start it."""
        self.phase, self.reason, self.conflict = Phase.PASSED_OVER, reason, ""
