"""A bounded number of slots for connections; when all are taken, the idlest client is evicted.

Terms:

* The *level* of a client is its progress, such as 0 for connected and 1 for authenticated. A
  client of a lower level is evicted before one of a higher level.
* The *idlest* client of a level is the one that was active (`touch`) the longest ago.
* A client is *local* if it runs on this host. Remote clients cannot take the last `local_reserve` slots, and are
  evicted before local ones of the same level.

All operations take constant time on average, however many clients there are: untrusted peers control how often they are
called.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, Generic, TypeAlias, TypeVar

T = TypeVar("T")

_Queue: TypeAlias = "OrderedDict[T, None]"
_Queues: TypeAlias = "tuple[_Queue[T], _Queue[T]]"

BUSY_CHECKS: Final = 16
"""Maximum number of busy clients that a full server rechecks to find one that has become idle."""


class ConnectionSlots(Generic[T]):
    """Limits the number of a server's connections by evicting idle clients.

    The `evict(client)` callback must return False if the client is busy. Otherwise it must close the connection, ensure
    that `remove` is called, and return True.
    """

    def __init__(self, limit: int, evict: Callable[[T], bool], *, levels: int, local_reserve: int = 0) -> None:
        self._limit = limit
        self._evict = evict
        self._remote_limit = limit - local_reserve
        self._remote = 0
        self._queues: list[_Queues[T]] = [(OrderedDict(), OrderedDict()) for _ in range(levels)]
        """A (remote, local) pair of client queues per eviction priority, longest idle first."""
        self._busy: _Queues[T] = OrderedDict(), OrderedDict()
        """Clients that were too busy to evict. `touch` returns them to the normal eviction queues."""
        self._clients: dict[T, tuple[_Queue[T], bool]] = {}
        """For each client, the eviction queue that holds it, and whether the client is local."""

    def __len__(self) -> int:
        return len(self._clients)

    def __iter__(self) -> Iterator[T]:
        return iter(self._clients)

    def make_room(self, *, local: bool) -> bool:
        """Evict a client if there is no slot for a new one. Return False if none could be evicted."""
        remote_only = not local and self._remote >= self._remote_limit
        if not remote_only and len(self._clients) < self._limit:
            return True
        kinds = (False,) if remote_only else (False, True)
        for queues in self._queues:
            for kind in kinds:
                while queues[kind]:
                    client = next(iter(queues[kind]))
                    if self._evict(client):
                        return True
                    self._put(client, self._busy[kind])
        for kind in kinds:
            for client in list(islice(self._busy[kind], BUSY_CHECKS)):
                if self._evict(client):
                    return True
                self._busy[kind].move_to_end(client)
        return False

    def add(self, client: T, *, local: bool, level: int = 0) -> None:
        """Give a client a slot, after `make_room`."""
        queue = self._queues[level][local]
        queue[client] = None
        self._clients[client] = queue, local
        self._remote += not local

    def touch(self, client: T, level: int) -> None:
        """Mark a tracked client as recently active, and set its eviction `level`. Lower levels are evicted first."""
        found = self._clients.get(client)
        if found is not None:
            before, local = found
            queue = self._queues[level][local]
            if queue is before:
                queue.move_to_end(client)
            else:
                self._put(client, queue)

    def remove(self, client: T) -> None:
        """Free the slot of a client, if it has one."""
        found = self._clients.pop(client, None)
        if found is not None:
            queue, local = found
            del queue[client]
            self._remote -= not local

    def _put(self, client: T, queue: _Queue[T]) -> None:
        """Move a client from its current eviction queue to the end of `queue`."""
        before, local = self._clients[client]
        del before[client]
        queue[client] = None
        self._clients[client] = queue, local
