"""Converts decoded RPC maps to result classes whose field names match the keys."""

from typing import TypeVar

import msgspec

from serfmp.client.errors import ProtocolError

T = TypeVar("T")


def convert(value: object, kind: type[T]) -> T:
    """Convert received data to `kind`, ignoring unknown keys. Raise `ProtocolError` on a type mismatch."""
    try:
        return msgspec.convert(value, kind, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise ProtocolError(str(error)) from None
