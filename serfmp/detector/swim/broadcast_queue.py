"""A priority queue of gossip messages, each of which is sent a limited number of times.

Messages with the fewest transmissions come first, then the longest, then the newest. `draw` fills a packet in this
order with the messages that fit. It can also take only unsent messages, oldest first, so that receivers do not reject
any as too old.

A message is removed when it reaches the retransmit limit, is replaced by a message with the same name, or has the
lowest priority in a full queue. `discard` and `prune` also remove messages. In each case, the message's `finished`
callback is then called.

Messages taken by `draw` are set aside until `return_drawn`, so that consecutive packets to one node never repeat a
message.

Messages with the same transmission count form a *tier*, which is sorted by length and then by age. Adding, taking or
removing one message costs O(log n) comparisons, plus shifting list entries.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable
from operator import attrgetter
from typing import Final

NO_LIMIT: Final = 1 << 62
EXTRA_TRANSMITS: Final = 4
"""Safety margin in the number of times that a broadcast is sent (see `transmit_limit`).

Serf's limit is too low for clusters just below a power of ten: with 9 nodes, 7 % of the messages miss one node.
"""


class _Item:
    # Not a struct: `transmits` changes eight times for each event, which takes longer in a struct.
    __slots__ = ("finished", "message", "name", "number", "transmits")

    def __init__(self, message: bytes, name: str | None, number: int, finished: Callable[[], None] | None) -> None:
        self.message = message
        self.name = name
        self.number = number
        self.finished = finished
        self.transmits = 0


_age = attrgetter("number")


class _Tier:
    """Messages with the same transmit count, ordered by ascending length, then oldest first."""

    def __init__(self) -> None:
        self.lengths: list[int] = []
        self.by_length: dict[int, list[_Item]] = {}

    def add(self, item: _Item) -> None:
        length = len(item.message)
        items = self.by_length.get(length)
        if items is None:
            self.by_length[length] = [item]
            insort(self.lengths, length)
        elif items[-1].number < item.number:
            items.append(item)
        else:
            insort(items, item, key=_age)

    def remove(self, item: _Item) -> None:
        length = len(item.message)
        items = self.by_length[length]
        del items[bisect_left(items, item.number, key=_age)]
        if not items:
            del self.by_length[length]
            del self.lengths[bisect_left(self.lengths, length)]


class TransmitQueue:
    """A queue that retransmits each broadcast a limited number of times.

    The limit grows with the cluster size, which `population()` returns. It is higher than Serf's.
    """

    def __init__(self, name: str, mult: int, population: Callable[[], int], depth_limit: int = NO_LIMIT) -> None:
        self.name = name
        self.depth_limit = depth_limit
        self.size = 0
        """Number of queued messages, including those currently being sent."""
        self._mult = mult
        self._population = population
        self._limit = self._limit_population = 0
        """The cached retransmit limit, and the cluster size for which it was computed."""
        self._number = 0
        self._tiers: list[_Tier] = [_Tier()]
        self._named: dict[str, _Item] = {}
        self._fresh: dict[int, _Item] = {}
        """Messages that were never transmitted, the oldest first."""
        self._drawn: list[_Item] = []

    @property
    def transmit_limit(self) -> int:
        """Number of times that each message is sent.

        For n nodes, this is at least Serf's limit of `retransmit_mult` × ceil(log10(n + 1)).
        """
        population = self._population()
        if population != self._limit_population:
            self._limit_population, self._limit = population, 0
            if population > 0:
                smooth = math.ceil(self._mult * math.log10(population + 1))
                # The number of digits is ceil(log10(n + 1)).
                self._limit = max(self._mult * len(str(population)), smooth + EXTRA_TRANSMITS)
        return self._limit

    @property
    def transmits_left(self) -> int:
        """Number of transmissions until the queue is empty, assuming that each one carries all messages."""
        for transmits, tier in enumerate(self._tiers):
            if tier.lengths:
                return self.transmit_limit - transmits
        return 0

    @property
    def has_fresh(self) -> bool:
        """Whether there is a message that was never transmitted."""
        return bool(self._fresh)

    def push(self, message: bytes, name: str | None = None, finished: Callable[[], None] | None = None) -> int:
        """Queue a message, replacing any with the same name. Return how many messages were dropped on overflow."""
        if name is not None:
            self.discard(name)
        self._number += 1
        item = _Item(message, name, self._number, finished)
        if name is not None:
            self._named[name] = item
        self._tiers[0].add(item)
        self._fresh[self._number] = item
        self.size += 1
        return self.prune(self.depth_limit) if self.size > self.depth_limit else 0

    def discard(self, name: str) -> None:
        """Remove the message with this name, if there is one."""
        item = self._named.get(name)
        if item is not None:
            self.return_drawn()
            if self._named.get(name) is item:
                self._remove(item)
                self._finish(item)

    def draw(self, parts: list[bytes], overhead: int, limit: int, copies: int = 1, fresh_only: bool = False) -> int:
        """Append queued messages to `parts`, up to `limit` bytes in total. Return the bytes used.

        Each message costs its length plus `overhead`, and counts as `copies` transmissions. With `fresh_only`, take
        only messages that were never transmitted. Call `return_drawn` afterwards.
        """
        used = 0
        drawn = self._drawn
        if fresh_only:
            return self._draw_fresh(parts, overhead, limit, copies)
        for transmits, tier in enumerate(self._tiers):
            lengths, by_length = tier.lengths, tier.by_length
            while lengths:
                place = bisect_right(lengths, limit - used - overhead)
                if not place:
                    break
                length = lengths[place - 1]
                items = by_length[length]
                item = items.pop()
                if not items:
                    del by_length[length], lengths[place - 1]
                if not transmits:
                    del self._fresh[item.number]
                parts.append(item.message)
                used += overhead + length
                item.transmits = transmits + copies
                drawn.append(item)
            if limit - used <= overhead:
                break
        return used

    def _draw_fresh(self, parts: list[bytes], overhead: int, limit: int, copies: int) -> int:
        used = 0
        first = len(parts)
        while self._fresh:
            item = next(iter(self._fresh.values()))
            size = overhead + len(item.message)
            if size > limit - used:
                break
            self._remove(item)
            parts.append(item.message)
            used += size
            item.transmits = copies
            self._drawn.append(item)
        # Serf agents handle the messages of a packet from the last to the first.
        parts[first:] = reversed(parts[first:])
        return used

    def _remove(self, item: _Item) -> None:
        self._tiers[item.transmits].remove(item)
        if not item.transmits:
            del self._fresh[item.number]

    def return_drawn(self) -> None:
        """Requeue the messages that `draw` took out, except those that have reached the retransmit limit."""
        if not self._drawn:
            return
        drawn, self._drawn = self._drawn, []
        # By age, because then most are appended to the list of their length, which is faster than an insertion.
        drawn.sort(key=_age)
        limit = self.transmit_limit
        tiers = self._tiers
        for item in drawn:
            if item.transmits >= limit:
                self._finish(item)
                continue
            while len(tiers) <= item.transmits:
                tiers.append(_Tier())
            tiers[item.transmits].add(item)
            if not item.transmits:  # drawn with `copies=0`
                self._fresh[item.number] = item

    def prune(self, keep: int) -> int:
        """Remove the lowest-priority messages until at most `keep` are left. Return how many were removed."""
        self.return_drawn()
        dropped = 0
        for tier in reversed(self._tiers):
            while self.size > keep and tier.lengths:
                item = tier.by_length[tier.lengths[0]][0]  # the oldest of the shortest
                self._remove(item)
                self._finish(item)
                dropped += 1
        return dropped

    def _finish(self, item: _Item) -> None:
        self.size -= 1
        if item.name is not None:
            del self._named[item.name]
        if item.finished is not None:
            item.finished()
