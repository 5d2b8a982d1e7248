"""Decides from facts how sure an agent is, and which members it remembers for its answers (`answers`).

A member is remembered, with the tags that it last had, for one of two reasons:

* The agent has restarted, and the member was alive before. It is *missing* until the agent has reached it, or has
  learned from another member that it has failed or left.
* The agent has declared it failed although no member has answered since the suspicion began. Then the fault is more
  likely that of the agent's own host, whose balancer may still reach every instance.

No member is remembered for longer than `timeout` after it was last seen. Times are seconds of one monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from serfmp.model.members import Member
from serfmp.model.outlook import Doubt, Outlook, Remembered
from serfmp.text.plurals import counted

FRESH_TIME: Final = 6.0
"""Seconds after a restart in which missing members are in all answers. Their agents may be restarting, too."""

SETTLE_TIME: Final = 5.0
"""Seconds for which lost members are remembered after the first member has answered again. They return one by one."""

NEW_TIME: Final = 30.0
"""Seconds in which an agent with nothing to join denies no unknown name. Serf's agents look for it at this interval."""

_NAMES_SHOWN: Final = 3


class LastLists:
    """The doubts of one agent. `on_row(name, row)` is called with each change of `rows`; None removes a row."""

    def __init__(self, started: float, timeout: float, on_row: Callable[[str, Remembered | None], None]) -> None:
        self.started = started
        self._timeout = timeout
        self._on_row = on_row
        self.rows: dict[str, Remembered] = {}
        self.missing: dict[str, None] = {}
        self.stored_until = -math.inf
        """Time until which the lists of an earlier agent say which services there are."""
        self._settled_at = math.inf
        """Time at which the members that were lost in a cut must be back."""

    def restore(self, rows: Iterable[Remembered], missing: Iterable[str], stored_until: float) -> None:
        """Continue from an earlier agent or detector."""
        self.missing, self.stored_until = dict.fromkeys(missing), stored_until
        for row in rows:
            self._set(row.member.name, row)

    def note_loss(self, member: Member, answered_at: float) -> None:
        """Remember a member that fails although no member has answered since this time."""
        self._settled_at = math.inf
        self._set(member.name, Remembered(member, answered_at))

    def note_contact(self, now: float) -> None:
        """Record that a member has answered since the last loss."""
        self._settled_at = min(self._settled_at, now + SETTLE_TIME)

    def forget(self, name: str) -> None:
        """Record that the state of a member is known."""
        self.missing.pop(name, None)
        if name in self.rows:
            self._set(name, None)

    def expire(self, now: float, *, is_alone: bool) -> None:
        """Forget what is too old."""
        is_fresh = now < self.started + FRESH_TIME
        for name, row in list(self.rows.items()):
            if now >= row.at + self._timeout or (now >= self._settled_at and name not in self.missing):
                self._set(name, None)
            elif row.is_fresh and not is_fresh:
                self._set(name, Remembered(row.member, row.at))
        if is_alone or is_fresh:
            return
        # No other member reaches the missing ones either. They matter only while they may have had services.
        if self.stored_until > self.started:
            self.missing = {name: None for name in self.missing if name in self.rows}
        elif now >= self.started + self._timeout:
            self.missing = {}

    def judge(
        self,
        now: float,
        *,
        is_joining: bool,
        has_joined: bool,
        is_alone: bool,
        unmet_seeds: Sequence[str],
        lacking: int = 0,
    ) -> Outlook:
        """Return how sure the agent is.

        `is_joining`: it has something to join, and has not joined. `unmet_seeds`: seeds that have never answered, if it
        has seen no service of any other member. `lacking`: number of members whose records it awaits.
        """
        is_fresh, has_lists = now < self.started + FRESH_TIME, now < self.stored_until
        if is_joining:
            return Outlook(Doubt.JOINING, "the agent has not joined its cluster", False, has_lists)
        if self.missing:
            count = len(self.missing)
            shown = ", ".join(islice(self.missing, _NAMES_SHOWN)) + (", …" if count > _NAMES_SHOWN else "")
            reason = f"the agent has not reached {counted(count, 'member')} since its start ({shown})"
            knows_members = not (is_alone or is_fresh)
            return Outlook(Doubt.MISSING, reason, knows_members, knows_members or has_lists)
        if unmet_seeds and now < self.started + self._timeout:
            reason = f"the agent has found no service of another member, and has not reached the seed {unmet_seeds[0]}"
            return Outlook(Doubt.MISSING, reason, knows_names=has_lists)
        if lacking:
            reason = f"the agent has not fetched the services of {counted(lacking, 'member')} yet"
            return Outlook(Doubt.FETCHING, reason, knows_names=has_lists)
        if self.rows:
            return Outlook(Doubt.CUT_OFF, "the agent has lost contact with all other members")
        if not has_joined and now < self.started + NEW_TIME:
            return Outlook(Doubt.NEW)
        return Outlook()

    def _set(self, name: str, row: Remembered | None) -> None:
        if row is None:
            del self.rows[name]
        else:
            self.rows[name] = row
        self._on_row(name, row)
