"""A consumer's copy of a named table of the detector, such as the key-value store.

The copy starts with a snapshot, and again after each restart of the detector. A snapshot replaces the rows only when it
is complete, so readers never see a part of a table, unless they ask for that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.process import frames

RowT = TypeVar("RowT", bound=msgspec.Struct)


class TableReceiver(Protocol):
    """The interface of a `TableCopy` (a local copy of a detector table), independent of its row type."""

    name: str

    def update(self, frame: frames.TableRows) -> None:
        """Apply a snapshot chunk or row changes from the detector."""


class TableCopy(Generic[RowT]):
    """A local replica of a key-value table owned by the detector process. Pass it to `DetectorChannel`.

    `on_change(key, row)` is called after a row is added, changed or removed (`row` is then None). `on_complete()` is
    called at the end of each snapshot. With `in_slices`, a snapshot's rows take effect as they arrive, and only its
    removals at the end. That suits a table with a row for each member, whose `on_change` would stall the process.
    """

    def __init__(
        self,
        name: str,
        row_type: type[RowT],
        on_change: Callable[[str, RowT | None], None] = lambda _key, _row: None,
        on_complete: Callable[[], None] = lambda: None,
        *,
        in_slices: bool = False,
    ) -> None:
        self.name = name
        self.rows: dict[str, RowT] = {}
        self.complete = False
        """Whether a full snapshot has arrived. The detector sends it before the member table and any responses."""
        self._row_type = row_type
        self.on_change = on_change
        self.on_complete = on_complete
        self._in_slices = in_slices
        self._incoming: dict[str, RowT | None] | None = None

    def update(self, frame: frames.TableRows) -> None:
        """Apply row changes from the detector, or a slice of a snapshot."""
        rows = {
            key: None if row is None else msgspec.convert(row, self._row_type, builtin_types=(bytes,))
            for key, row in frame.rows.items()
        }
        if frame.first:
            self._incoming = dict.fromkeys(self.rows)
        if self._incoming is None:
            self._apply(rows)
            return
        self._incoming |= rows
        if self._in_slices:
            self._apply(rows)
        if frame.last:
            rows, self._incoming, self.complete = self._incoming, None, True
            self._apply(rows)
            self.on_complete()

    def _apply(self, rows: dict[str, RowT | None]) -> None:
        changed = {key: row for key, row in rows.items() if row != self.rows.get(key)}
        for key, row in changed.items():
            if row is None:
                del self.rows[key]
            else:
                self.rows[key] = row
        for key, row in changed.items():
            self.on_change(key, row)
