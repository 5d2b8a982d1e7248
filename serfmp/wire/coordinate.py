"""The network coordinate in the payload of an ack (docs/internals/protocol/wire.md, Ack payload: network coordinate).

A decoded coordinate may have the wrong dimension or non-finite values: call `fault` before using it. All values are
seconds, except `error`, which has no unit.
"""

from __future__ import annotations

from math import isfinite, sqrt
from typing import Final

import msgspec

from serfmp.wire.errors import WireError
from serfmp.wire.msgpack_raw import items, pack, read_record, real

DIMENSIONS: Final = 8
"""Number of dimensions of every agent's coordinate."""

_MAX_DIMENSIONS: Final = 64
"""Maximum number of dimensions that decoding accepts."""


class Coordinate(msgspec.Struct, frozen=True):
    """The position of a node, from which round-trip times are estimated."""

    vec: tuple[float, ...]
    error: float
    adjustment: float
    height: float

    def fault(self, dimensions: int = DIMENSIONS) -> str:
        """Return why this coordinate cannot be used, or "" if it can."""
        if len(self.vec) != dimensions:
            return f"expected {dimensions} dimensions, not {len(self.vec)}"
        is_finite = all(map(isfinite, (*self.vec, self.error, self.adjustment, self.height)))
        return "" if is_finite else "not a finite number"


def encode_ack_payload(coordinate: Coordinate) -> bytes:
    """Return the payload of an ack with this coordinate."""
    return b"\x01" + pack(
        {
            b"Adjustment": coordinate.adjustment,
            b"Error": coordinate.error,
            b"Height": coordinate.height,
            b"Vec": coordinate.vec,
        }
    )


def decode_ack_payload(payload: bytes) -> Coordinate:
    """Decode the network coordinate in an ack payload. Raise `WireError` if it is malformed."""
    if payload[:1] != b"\x01":
        raise WireError(f"an ack payload is empty or has an unknown version: {payload[:1].hex()}")
    get = read_record(payload[1:]).get
    vec = items(get(b"Vec"))
    if len(vec) > _MAX_DIMENSIONS:
        raise WireError(f"a coordinate has too many dimensions ({len(vec)})")
    return Coordinate(tuple(map(real, vec)), real(get(b"Error")), real(get(b"Adjustment")), real(get(b"Height")))


# --- distances: every agent must get the same bits (docs/internals/protocol/serf.md, Distance) ------------------------


def total(numbers: list[float]) -> float:
    """Add from left to right. Unlike `sum`, this does not compensate for rounding."""
    result = 0.0
    for number in numbers:
        result += number
    return result


def length_of(vec: tuple[float, ...]) -> float:
    """Return the Euclidean norm of a vector."""
    return sqrt(total([x * x for x in vec]))


def raw_distance(a: Coordinate, b: Coordinate) -> float:
    """Return the distance in seconds between two coordinates of equal dimension, ignoring their `adjustment` fields."""
    return length_of(tuple(x - y for x, y in zip(a.vec, b.vec, strict=True))) + a.height + b.height


def distance_ns(a: Coordinate, b: Coordinate) -> int:
    """Estimate the round trip between two valid coordinates of equal dimension, in nanoseconds."""
    raw = raw_distance(a, b)
    adjusted = raw + a.adjustment + b.adjustment
    return int((adjusted if adjusted > 0.0 else raw) * 1e9)
