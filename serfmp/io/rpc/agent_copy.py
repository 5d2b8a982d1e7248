"""The rpc process's copy of the detector's state: the members, the drains and the retained values."""

from __future__ import annotations

from typing import TYPE_CHECKING

from serfmp.model.owned_tags import DRAINS_TABLE, Drain
from serfmp.process.replica import Replica
from serfmp.process.table_copy import TableCopy, TableReceiver

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.model.values import ValueEntry


class AgentCopy(Replica):
    """A replica with the tables that clients and monitors read. Pass `tables` to the `DetectorChannel`.

    The tables arrive before the members, so `complete` also covers them.
    """

    def __init__(self, *, has_values: bool) -> None:
        super().__init__()
        self.on_drain: list[Callable[[], None]] = []
        """Called when a drain has begun, changed or ended."""
        self.on_value: list[Callable[[str], None]] = []
        """Called with each key whose entry has changed."""
        drains = TableCopy(DRAINS_TABLE, Drain, self._report_drain)
        self.drains = drains.rows
        self.values: dict[str, ValueEntry] = {}
        """Retained values by key, with their tombstones."""
        self.tables: list[TableReceiver] = [drains]
        if has_values:
            from serfmp.model.values import VALUES_TABLE, ValueEntry

            values = TableCopy(VALUES_TABLE, ValueEntry, self._report_value)
            self.values = values.rows
            self.tables.append(values)

    def _report_drain(self, _owner: str, _drain: Drain | None) -> None:
        for callback in self.on_drain:
            callback()

    def _report_value(self, key: str, _entry: ValueEntry | None) -> None:
        for callback in self.on_value:
            callback(key)
