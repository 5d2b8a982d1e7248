"""Exposes the detector's state machine for inspection, and keeps its saved state in a dictionary."""

from __future__ import annotations

from serfmp.detector.core import Core
from serfmp.detector.journal import Changes
from serfmp.detector.serf.layer import Serf
from serfmp.detector.swim.swim import Swim


class ObservableCore(Core):
    """The detector's state machine, with its internals exposed for inspection."""

    @property
    def swim(self) -> Swim:
        """The SWIM layer. Read only."""
        return self._swim

    @property
    def serf(self) -> Serf:
        """The Serf layer. Read only."""
        return self._serf

    @property
    def outstanding_acks(self) -> int:
        """Number of pings that wait for an ack."""
        return len(self._context.pings)


def apply_changes(saved: Changes, changes: Changes) -> None:
    """Apply `changes` to `saved`, as `serfmp.process.table` does. None deletes a key."""
    for key, value in changes.items():
        if value is None:
            saved.pop(key, None)
        else:
            saved[key] = value
