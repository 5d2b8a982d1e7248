"""Serializes members, events and requests as lists whose first item identifies the class."""

from __future__ import annotations

from typing import Any

import msgspec

from serfmp.model.events import Event, WorkerNotice
from serfmp.model.members import Member
from serfmp.model.questions import Body
from serfmp.model.requests import Request


class _Envelope(msgspec.Struct, array_like=True):
    """A wrapper that speeds up decoding: `msgspec.convert` caches type information only for structs."""

    value: Member | Event | WorkerNotice | Request


def to_plain(value: msgspec.Struct) -> list[Any]:
    """Return a struct as a list: its tag if it has one, then its fields."""
    # The tags of a member can be a read-only mapping, which msgspec does not know.
    plain: list[Any] = msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=dict)
    return plain


def from_plain(plain: Body) -> Any:
    """Return the struct that `to_plain` was given."""
    return msgspec.convert((plain,), _Envelope, builtin_types=(bytes,)).value
