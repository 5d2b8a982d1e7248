"""Network coordinates of the local node and of members (docs/internals/protocol/serf.md, Network coordinates).

`CoordinateClient` computes the local coordinate. To match Serf's results exactly, it adds floats from left to right,
and truncates intermediate distances to whole nanoseconds.

A peer can send any coordinate. Invalid and impossible coordinates are rejected and counted, so that a single forgery
cannot move the local coordinate far. If samples keep being rejected, the local coordinate must be wrong, and is reset
to the origin.

Every direct ack carries its sender's coordinate. The local coordinate is updated whenever the round trip of a direct
ping was measured precisely. Only the last coordinate of each current member is kept. The local coordinate is saved
every few seconds, so that it survives a detector restart.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf, isfinite
from typing import Final

import msgspec
from msgspec import structs

from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.context import Context
from serfmp.errors import RemoteError, UserError
from serfmp.wire.coordinate import (
    DIMENSIONS,
    Coordinate,
    decode_ack_payload,
    distance_ns,
    encode_ack_payload,
    length_of,
    raw_distance,
    total,
)

LONGEST_ROUND_TRIP: Final = 10.0
"""Maximum round-trip time in seconds. Longer samples are ignored."""

FARTHEST: Final = 3600.0
"""Maximum value in a valid coordinate, in seconds."""

TOLERANCE: Final = 2.0
"""Maximum seconds by which the round trip predicted from a peer's coordinate may exceed the measured one.

The limit is generous, because a new agent's predictions can be off by the network's longest round trip. It still bounds
the harm from a forged coordinate, which can shift the local position and height by at most a quarter of this value.
"""

REFUSALS_IN_A_ROW: Final = 20
"""The local coordinate is reset after this many consecutive samples are rejected for exceeding `TOLERANCE`."""

RECORD_PERIOD: Final = 5.0
"""Minimum seconds between two writes of the local coordinate to the journal."""
FORMER_MEMBERS: Final = 16
"""Coordinates of former members are purged once coordinates outnumber members by more than this."""

_ZERO: Final = 1e-6
_NANOSECONDS: Final = 1_000_000_000


class CoordinateTuning(msgspec.Struct, frozen=True):
    """Parameters of the Vivaldi network coordinate algorithm. They should be equal on all nodes."""

    dimensions: int = DIMENSIONS
    error_max: float = 1.5
    ce: float = 0.25
    cc: float = 0.25
    adjustment_window: int = 20
    height_min: float = 1e-5
    latency_filter: int = 3
    gravity_rho: float = 150.0
    tolerance: float = inf
    """Maximum seconds by which an estimated RTT may exceed the measured one. Serf has no such limit."""

    def fresh(self) -> Coordinate:
        """Return the coordinate of a new node."""
        return Coordinate((0.0,) * self.dimensions, self.error_max, 0.0, self.height_min)


def apply_force(
    tuning: CoordinateTuning, random: Callable[[], float], start: Coordinate, force: float, other: Coordinate
) -> Coordinate:
    """Move `start` away from `other` by `force` seconds, or towards it if `force` is negative."""
    unit, magnitude = _direction(start.vec, other.vec, random)
    height = start.height
    if magnitude > _ZERO:
        height = max((height + other.height) * force / magnitude + height, tuning.height_min)
    vec = tuple(x + u * force for x, u in zip(start.vec, unit, strict=True))
    return structs.replace(start, vec=vec, height=height)


class CoordinateClient:
    """Computes the local network coordinate from round-trip times. `random()` returns numbers from 0 to 1.

    Call `forget` for each member that is removed; otherwise its samples stay in memory.
    """

    def __init__(self, random: Callable[[], float], tuning: CoordinateTuning | None = None) -> None:
        self.random = random
        self.tuning = tuning or CoordinateTuning()
        self.coordinate: Coordinate
        self.resets = 0
        """Number of times that the local coordinate was reset."""
        self._latencies: dict[str, list[float]] = {}
        self._refusals = 0
        """Number of consecutive RTT samples rejected for exceeding `tuning.tolerance`."""
        self._reset()

    def forget(self, node: str) -> None:
        """Discard a node's round-trip time samples."""
        self._latencies.pop(node, None)

    def update(self, node: str, other: Coordinate, round_trip: float) -> str:
        """Update the local coordinate from a round-trip time.

        Return why the sample was rejected, or "" if it was not.
        """
        fault = coordinate_fault(other, self.tuning.dimensions)
        if not fault and not 0.0 <= round_trip <= LONGEST_ROUND_TRIP:
            fault = (
                f"round trip time not in valid range, duration {round_trip:g}s is not a positive value less than 10s "
            )
        fault = fault or self._check_distance(other, round_trip)
        if fault:
            return fault
        latency = self._filtered(node, round_trip)
        if not self.coordinate.fault(self.tuning.dimensions):
            before = self.coordinate
            self._move(other, latency)
            if abs(self.coordinate.height - before.height) > self.tuning.cc * self.tuning.tolerance:
                self.coordinate = before  # if the positions are nearly equal, the algorithm can return any height
        if self.coordinate.fault(self.tuning.dimensions):
            self.resets += 1
            self._reset()
        return ""

    def _check_distance(self, other: Coordinate, round_trip: float) -> str:
        """Return why `other` is implausible given the measured round-trip time, or "" if it is plausible."""
        if self.coordinate.fault(self.tuning.dimensions):
            return ""
        estimate = raw_distance(self.coordinate, other)
        if max(estimate - round_trip, abs(other.adjustment)) <= self.tuning.tolerance:
            self._refusals = 0
            return ""
        self._refusals += 1
        if self._refusals >= REFUSALS_IN_A_ROW:
            self.resets += 1
            self._reset()
        return f"the coordinate implies a round trip of {estimate:g}s, but it took {round_trip:g}s"

    def _reset(self) -> None:
        self.coordinate = self.tuning.fresh()
        self._samples = [0.0] * self.tuning.adjustment_window
        self._next_sample = 0
        self._refusals = 0

    def _filtered(self, node: str, round_trip: float) -> float:
        """Return the median of the last round trips to a node."""
        latencies = self._latencies.setdefault(node, [])
        latencies.append(round_trip)
        del latencies[: -self.tuning.latency_filter]
        return sorted(latencies)[len(latencies) // 2]

    def _move(self, other: Coordinate, latency: float) -> None:
        tuning, mine = self.tuning, self.coordinate
        expected = _seconds(distance_ns(mine, other))
        measured = max(latency, _ZERO)
        wrong = abs(expected - measured) / measured
        weight = mine.error / max(mine.error + other.error, _ZERO)
        error = min(tuning.error_max, tuning.ce * weight * wrong + mine.error * (1.0 - tuning.ce * weight))
        force = tuning.cc * weight * (measured - expected)
        mine = apply_force(tuning, self.random, structs.replace(mine, error=error), force, other)
        if self._samples:
            self._samples[self._next_sample] = latency - raw_distance(mine, other)
            self._next_sample = (self._next_sample + 1) % len(self._samples)
            mine = structs.replace(mine, adjustment=total(self._samples) / (2.0 * len(self._samples)))
        self.coordinate = mine
        if not mine.fault(tuning.dimensions):
            origin = tuning.fresh()
            pull = _seconds(distance_ns(origin, mine)) / tuning.gravity_rho
            self.coordinate = apply_force(tuning, self.random, mine, -(pull * pull), origin)


def coordinate_fault(coordinate: Coordinate, dimensions: int) -> str:
    """Return why the coordinate of a peer cannot be used, or "" if it can."""
    if len(coordinate.vec) != dimensions:
        return "dimensions aren't compatible"
    numbers = (*coordinate.vec, coordinate.error, coordinate.adjustment, coordinate.height)
    if not all(map(isfinite, numbers)):
        return "coordinate is invalid"
    if coordinate.error < 0.0 or coordinate.height < 0.0:
        return "coordinate is invalid: negative error or height"
    if any(abs(number) > FARTHEST for number in numbers):
        return f"coordinate is invalid: a component exceeds {FARTHEST:g}"
    return ""


def _seconds(nanoseconds: int) -> float:
    whole, rest = divmod(nanoseconds, _NANOSECONDS)
    return whole + rest / 1e9


def _direction(
    at: tuple[float, ...], source: tuple[float, ...], random: Callable[[], float]
) -> tuple[tuple[float, ...], float]:
    """Return the unit vector from `source` to `at` and their distance. For equal positions, the direction is random."""
    away = tuple(x - y for x, y in zip(at, source, strict=True))
    length = length_of(away)
    if length > _ZERO:
        return tuple(x * (1.0 / length) for x in away), length
    away = tuple(random() - 0.5 for _ in at)
    length = length_of(away)
    if length > _ZERO:
        return tuple(x * (1.0 / length) for x in away), 0.0
    return (1.0,) + (0.0,) * (len(at) - 1), 0.0


class Coordinates:
    """The network coordinates of the local node and of other members."""

    def __init__(self, context: Context, members: Members, saved: Coordinate | None) -> None:
        self._context = context
        self._members = members
        self._client = CoordinateClient(context.rng.random, CoordinateTuning(tolerance=TOLERANCE))
        self.enabled = context.config.coordinates
        if saved is not None:
            self._client.coordinate = saved
        self._known: dict[str, Coordinate] = {}
        self._saved_at = context.now - RECORD_PERIOD
        self.payload = encode_ack_payload(self._client.coordinate) if self.enabled else b""
        """The encoded local coordinate, for acks."""

    @property
    def resets(self) -> int:
        """Number of times that the local network coordinate was reset."""
        return self._client.resets

    def ping_completed(self, node: str, round_trip: float, payload: bytes) -> None:
        """Update the local coordinate from a direct ack that arrived after `round_trip` seconds."""
        if not self.enabled or not payload:
            return
        context = self._context
        try:
            other = decode_ack_payload(payload)
        except RemoteError as fault:
            context.count("serf.coordinate.rejected")
            if not context.is_rate_limited("bad coordinate"):
                context.log("ERR", "serf", f"Failed to decode coordinate from ping: {fault}")
            return
        before = self._client.coordinate
        refused = self._client.update(node, other, round_trip)
        if refused:
            context.count("serf.coordinate.rejected")
            context.log("TRACE", "serf", f"Rejected coordinate from {node}: {refused}")
            return
        if round_trip == 0.0:
            context.count("serf.coordinate.zero-rtt")
        self._known[node] = other
        if len(self._known) > self._members.size() + FORMER_MEMBERS:
            self._sweep()
        mine = self._client.coordinate
        context.sample("serf.coordinate.adjustment-ms", distance_ns(before, mine) / 1e6)
        self.payload = encode_ack_payload(mine)
        if context.now - self._saved_at >= RECORD_PERIOD:
            self._saved_at = context.now
            context.changes["coordinate"] = structs.asdict(mine)

    def _sweep(self) -> None:
        for node in [node for node in self._known if self._members.get(node) is None]:
            del self._known[node]
            self._client.forget(node)

    def round_trip(self, node: str) -> float | None:
        """Estimate the round-trip time to a member in seconds. Return None if coordinates are missing or disabled."""
        if node == self._context.config.node:
            return 0.0
        other = self.get(node) if self.enabled else None
        return None if other is None else distance_ns(self._client.coordinate, other) / _NANOSECONDS

    def get(self, node: str) -> Coordinate | None:
        """Return the coordinate of a member; None if it is unknown. Raise `UserError` if coordinates are disabled."""
        if not self.enabled:
            raise UserError("Coordinates are disabled")
        if node == self._context.config.node:
            return self._client.coordinate
        return self._known.get(node) if self._members.get(node) is not None else None
