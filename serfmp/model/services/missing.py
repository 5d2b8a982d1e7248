"""Encodes the list of services that should be running on a node, but have no instance there.

A service should be running if a rollout deployed it or the `expected_services` setting lists it. Its instance can still
vanish, as when a self-registered application exits. The node appends the missing names to the instance list that it
advertises. That extra entry is deliberately invalid as an instance, so DNS, the catalog and agents of every release
never list it as one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from serfmp.model.owned_tags import MissingService
from serfmp.model.services.records import split_entries

MISSING_KEY: Final = "\0missing"
"""The fake instance ID under which a node advertises its missing services. Real IDs never contain NUL."""

_ENTRY: Final = msgspec.msgpack.Decoder(tuple[MissingService, ...])


def encode_missing(services: Sequence[MissingService]) -> bytes:
    """Encode the list of services that are expected but not running."""
    return msgspec.msgpack.encode(services)


def read_missing(record: bytes) -> tuple[MissingService, ...]:
    """Decode a service record's list of services that are expected but not running.

    A malformed list counts as empty.
    """
    entry = split_entries(record).get(MISSING_KEY)
    try:
        return _ENTRY.decode(entry) if entry else ()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return ()
