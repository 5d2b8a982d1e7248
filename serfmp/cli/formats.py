"""The output formats `jsonl`, `csv` and `table`. `serfmp.cli.output` writes the other two, Serf's `text` and `json`.

`jsonl` is one JSON object per line, and `csv` follows RFC 4180 but with LF line endings. A table fits the width of the
terminal and has colors, unless $NO_COLOR is set (no-color.org); in a file it is as wide as necessary.

Control characters are escaped, except in JSON, which has the exact value. In CSV, a text that a spreadsheet would run
as a formula gets a `'` in front.
"""

from __future__ import annotations

import csv
import io
import os
import re
import shutil
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from rich.cells import cell_len, set_cell_size

from serfmp.cli import Plain
from serfmp.system.terminal import enable_escapes
from serfmp.text.escaping import json_text, visible

_GAP: Final = "  "
WHOLE: Final = frozenset({"name", "node", "address", "status", "state", "service", "port", "pid", "key", "time"})
"""Columns that are never cut, because they identify the row or its state."""
_LEAST_WIDTH: Final = 12
"""Minimum width to which a table column may be truncated. With less room, the column is omitted."""
_CONTENT: Final = frozenset({"seen", "sentence", "value"})
"""Free-text columns that get priority when a table is too wide for the terminal."""
_FORMULA: Final = r"(?![+-]([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?\Z) *[-+=@\uff0d\uff0b\uff1d\uff20]"
"""Matches text that a spreadsheet would run as a formula, but not signed numbers.

Leading spaces and full-width Unicode operators match too, because some spreadsheets accept them.
"""
_BOLD: Final = "1"
_COLORS: Final = {
    **dict.fromkeys(("alive", "ok", "true", "answered", "passing"), "32"),
    **dict.fromkeys(("leaving", "left", "warning", "draining", "running", "checking", "starting"), "33"),
    **dict.fromkeys(("failed", "missing", "surplus", "error", "failing", "unreachable"), "31"),
    **dict.fromkeys(("unhealthy", "interrupted", "unknown"), "31"),
}
"""Maps status words to the ANSI color codes used for them in tables."""


def format_rows(
    form: str,
    columns: Sequence[str],
    cells: Sequence[Sequence[Plain]],
    objects: Sequence[Plain] | None = None,
) -> str:
    """Format `cells` as `jsonl`, `csv` or `table`. For `jsonl`, `objects` takes precedence."""
    if form == "jsonl":
        found = objects or [dict(zip(columns, row, strict=True)) for row in cells]
        return "".join(f"{json_text(value)}\n" for value in found)
    if form == "csv":
        return csv_text([columns, *cells])
    colored = not os.environ.get("NO_COLOR") and enable_escapes(sys.stdout)
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    return table_text([columns, *cells], width, colored=colored) + "\n"


def csv_text(rows: Sequence[Sequence[Plain]]) -> str:
    """Return rows as CSV."""
    target = io.StringIO()
    texts = [[cell_text(cell) for cell in row] for row in rows]
    safe = [[f"'{text}" if re.match(_FORMULA, text) else text for text in row] for row in texts]
    csv.writer(target, lineterminator="\n").writerows(safe)
    return target.getvalue()


def cell_text(cell: Plain) -> str:
    """Return a cell as text, such as `true`, `a,b` or `key=value,…`; empty for None."""
    match cell:
        case None:
            return ""
        case bool():
            return "true" if cell else "false"
        case Mapping():
            text = ",".join(f"{key}={cell_text(value)}" for key, value in sorted(cell.items()))
        case list() | tuple():
            text = ",".join(map(cell_text, cell))
        case _:
            text = str(cell)
    return visible(text)


def table_text(rows: Sequence[Sequence[Plain]], width: int | None, *, colored: bool) -> str:
    """Return a table that is at most `width` wide (None: any width), unless the columns of `WHOLE` alone are wider.

    The first row has the names of the columns.
    """
    texts = [[cell_text(cell) for cell in row] for row in rows]
    widths = {name: max(cell_len(row[column]) for row in texts) for column, name in enumerate(texts[0])}
    if width is not None:
        widths = fit(widths, width)
    lines = []
    for number, row in enumerate(texts):
        cells = []
        for name, text in zip(texts[0], row, strict=True):
            if name not in widths:
                continue
            space = widths[name]
            shown = text if cell_len(text) <= space else set_cell_size(text, space - 1) + "…"
            color = _BOLD if number == 0 else _COLORS.get(text)
            painted = f"\x1b[{color}m{shown}\x1b[0m" if colored and color and shown else shown
            cells.append(painted + " " * (space - cell_len(shown)))
        lines.append(_GAP.join(cells).rstrip(" "))
    return "\n".join(lines)


def fit(
    widths: Mapping[str, int], width: int, order: Sequence[str] = (), whole: Collection[str] = WHOLE
) -> dict[str, int]:
    """Return column widths that fit a terminal of this `width`. `widths` has each column's widest cell.

    Columns in `whole` keep their full width. The others are narrowed, widest first, and dropped if they would become
    too narrow to read. `order` ranks them, most important first. By default, `_CONTENT` columns rank highest.
    """
    room = free = max(0, width + len(_GAP) - sum(need + len(_GAP) for name, need in widths.items() if name in whole))
    cuttable: dict[str, int] = {}
    for name in order or sorted(widths, key=lambda name: name not in _CONTENT):
        if name not in whole:
            least = max(_LEAST_WIDTH, room // 2) if name in _CONTENT else _LEAST_WIDTH
            room -= min(widths[name], least) + len(_GAP)
            if room < 0:
                break
            cuttable[name] = widths[name]
    while sum(cuttable.values()) + len(_GAP) * len(cuttable) > free:
        cuttable[max(cuttable, key=cuttable.__getitem__)] -= 1
    return {name: cuttable.get(name, need) for name, need in widths.items() if name in whole or name in cuttable}
