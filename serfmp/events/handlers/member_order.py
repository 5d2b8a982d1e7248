"""Keeps the order of each member's events for handlers with order `node`. No I/O.

Each member has its own queue. An event about members A and B goes into A's queue, but must stay in order with B's
events too. So an invocation starts only after all older invocations for any of its members have finished. It waits only
for older invocations, which rules out a deadlock.
"""

from serfmp.events.handlers.invocation import Invocation


class MemberOrder:
    """Makes invocations about the same cluster member run in order. They must be added oldest first."""

    def __init__(self) -> None:
        self._unfinished: dict[str, list[int]] = {}
        """The IDs of unfinished invocations about each member, oldest first."""
        self._waiting: dict[int, Invocation] = {}
        self._waits: dict[int, int] = {}
        """The number of per-member queues in which each waiting invocation is not yet first."""

    def add(self, invocation: Invocation) -> None:
        """Track a new invocation, which must wait for older invocations about the same members."""
        waits = 0
        for member in invocation.member_lanes:
            numbers = self._unfinished.setdefault(member, [])
            waits += bool(numbers)
            numbers.append(invocation.number)
        if waits:
            self._waiting[invocation.number], self._waits[invocation.number] = invocation, waits

    def remove(self, invocation: Invocation) -> list[Invocation]:
        """Remove a finished or dropped invocation. Return the invocations that this unblocks."""
        self._waiting.pop(invocation.number, None)
        self._waits.pop(invocation.number, None)
        released = []
        for member in invocation.member_lanes:
            numbers = self._unfinished[member]
            was_oldest = numbers[0] == invocation.number
            numbers.remove(invocation.number)
            if not numbers:
                del self._unfinished[member]
            elif was_oldest:
                self._waits[numbers[0]] -= 1
                if not self._waits[numbers[0]]:
                    del self._waits[numbers[0]]
                    released.append(self._waiting.pop(numbers[0]))
        return released

    def is_waiting(self, invocation: Invocation) -> bool:
        """Return whether an invocation must wait for an older one that concerns any of the same members."""
        return invocation.number in self._waiting

    def can_adopt(self, invocation: Invocation, members: tuple[str, ...]) -> bool:
        """Return whether events about `members` can merge into `invocation` without overtaking other invocations."""
        number = invocation.number
        return all(self._unfinished.get(member, [number])[-1] == number for member in members)

    def adopt(self, invocation: Invocation, members: tuple[str, ...]) -> None:
        """Record that an event about `members` was merged into `invocation`. Check `can_adopt` first."""
        new = tuple(member for member in members if member not in self._unfinished)
        self._unfinished.update((member, [invocation.number]) for member in new)
        invocation.member_lanes += new
