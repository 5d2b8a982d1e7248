"""Encode and decode the exchange of state between two agents (docs/internals/protocol/wire.md, pushPull (6)).

A message can list ten thousand members, so `PushPullReader` decodes them in batches. Callers read the list once to
validate and again to merge, because keeping it decoded takes five to ten times the memory. An invalid entry is skipped
and counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgpack import OutOfData

from serfmp.wire.errors import WireError
from serfmp.wire.messages import PushPullNode, decode_push_pull_node, encode_push_pull_node
from serfmp.wire.msgpack_raw import (
    PARSER_ERRORS,
    Buffer,
    RawMap,
    flag,
    integer,
    open_unpacker,
    pack,
    read_record,
    unparsable,
)

MAX_NODES: Final = 1_048_576
"""Maximum member count that a push/pull header may claim."""

MAX_USER: Final = 20 << 20
"""Maximum length of the user state (Serf's payload in a push/pull) in bytes."""

_node_count: Final = integer(0, MAX_NODES)
_user_length: Final = integer(0, MAX_USER)


def encode_push_pull(join: bool, nodes: Iterable[PushPullNode], user_state: bytes) -> bytes:
    """Encode a push/pull message."""
    entries = [encode_push_pull_node(node) for node in nodes]
    return b"".join((push_pull_header(join, len(entries), len(user_state)), *entries, user_state))


def push_pull_header(join: bool, count: int, user_length: int) -> bytes:
    """Encode the beginning of a push/pull message, before the members and the user state."""
    return b"\x06" + pack({b"Join": join, b"Nodes": count, b"UserStateLen": user_length})


def claimed_counts(header: RawMap) -> tuple[int, int]:
    """Return the number of members and the length of the user state. Raise `WireError` if a limit is exceeded."""
    return _node_count(header.get(b"Nodes")), _user_length(header.get(b"UserStateLen"))


class PushPullReader:
    """Read a complete push/pull message. Raise `WireError` if the header is invalid.

    `join` is true if the exchange is a join or an automatic rejoin, rather than a periodic sync. `count` is the number
    of members in the list.
    """

    __slots__ = ("_entries", "_list_start", "_message", "_user_start", "count", "join", "remaining", "skipped")

    def __init__(self, message: Buffer) -> None:
        if message[:1] != b"\x06":
            raise WireError("not a push/pull message")
        self._message = memoryview(message)
        encoded_header = next(_values(self._message, 1))
        header = read_record(encoded_header)
        self.join = flag(header.get(b"Join"))
        self.count, user_length = claimed_counts(header)
        self._list_start = 1 + len(encoded_header)
        self._user_start = len(message) - user_length
        if self._user_start < self._list_start:
            raise WireError("a push/pull message is shorter than its header specifies")
        self.restart()

    @property
    def user_state(self) -> memoryview:
        """The opaque payload after the member list, which holds Serf's own state."""
        return self._message[self._user_start :]

    def restart(self) -> None:
        """Rewind to the first member."""
        self._entries = _values(self._message, self._list_start)
        self.remaining = self.count
        """Members not read yet."""
        self.skipped = 0
        """Invalid members read so far."""

    def take(self, count: int, skip: Callable[[bytes], bool] | None = None) -> list[PushPullNode]:
        """Read up to `count` members and return the valid ones, except those for which `skip(encoded)` is true."""
        nodes = []
        for _ in range(min(count, self.remaining)):
            entry = next(self._entries)
            self.remaining -= 1
            if skip is None or not skip(bytes(entry)):
                try:
                    nodes.append(decode_push_pull_node(entry))
                except WireError:
                    self.skipped += 1
        return nodes


def _values(message: memoryview, at: int) -> Iterator[memoryview]:
    """Yield consecutive MessagePack values, still encoded, starting at offset `at`."""
    unpacker = open_unpacker(message[at:])
    end = at
    while True:
        try:
            unpacker.skip()
        except OutOfData:
            raise WireError("a push/pull message is truncated in its member list") from None
        except PARSER_ERRORS as error:
            raise unparsable(error) from None
        else:
            start, end = end, at + unpacker.tell()
            yield message[start:end]
