"""Writes the table of settings in docs/reference/configuration.md from `serfmp/config/settings.py`.

.venv/bin/python -m scripts.manual.settings_table            # after a change of a setting
.venv/bin/python -m scripts.manual.settings_table --check    # exit code 1 if the table is out of date
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from serfmp.config.declarations import Setting
from serfmp.config.settings import SETTINGS, Handlers, Tags, Texts

PAGE: Final = Path(__file__).resolve().parents[2] / "docs/reference/configuration.md"
TABLE: Final = re.compile(r"(?<=<!-- Written by scripts/manual/settings_table.py -->\n\n).*?\n(?=\n)", re.DOTALL)

KINDS: Final = {bool: "boolean", float: "duration", int: "number", Handlers: "list", Tags: "map", Texts: "list"}


def updated_page() -> str:
    """Return the page with the present table."""
    rows = ["| Key | Flag | Value | Default | Reload | Serf | Description |", "|---|---|---|---|---|---|---|"]
    return TABLE.sub(lambda _: "\n".join([*rows, *map(_row, SETTINGS.values())]) + "\n", PAGE.read_text())


def _row(setting: Setting) -> str:
    description = setting.help
    if setting.default is True:
        description = f"If `false`: {description[0].lower()}{description[1:]}"
    cells = (
        f"`{setting.key}`",
        f"`-{setting.flag}`" if setting.flag else "",
        _describe_value(setting),
        _describe_default(setting),
        "yes" if setting.reload else "",
        "yes" if setting.in_serf else "no",
        description,
    )
    return f"| {' | '.join(cells)} |".replace("  ", " ")


def _describe_value(setting: Setting) -> str:
    if len(setting.choices) in range(1, 6):
        return ", ".join(choice.lower() for choice in setting.choices)
    if abs(setting.maximum) < float("inf"):
        if setting.type is float:
            return f"{_describe_seconds(setting.minimum)} to {_describe_seconds(setting.maximum)}"
        return f"{setting.minimum:g} to {setting.maximum:g}"
    if setting.type is str:
        return setting.value if setting.value in {"path", "host:port", "host[:port]"} else "text"
    return setting.unit or KINDS[setting.type]


def _describe_default(setting: Setting) -> str:
    default = setting.default
    if default in ({}, (), "", None):
        return ""
    if isinstance(default, bool):
        return str(default).lower()
    if isinstance(default, float):
        return _describe_seconds(default)
    return setting.value if setting.key == "bind" else str(default)


def _describe_seconds(seconds: float) -> str:
    if seconds >= 3600:
        return f"{seconds / 3600:g}h"
    return f"{seconds / 60:g}m" if seconds > 60 else f"{seconds:g}s"


if __name__ == "__main__":
    if not sys.argv[1:]:
        PAGE.write_text(updated_page())
    elif sys.argv[1:] != ["--check"]:
        sys.exit(__doc__)
    elif PAGE.read_text() != updated_page():
        sys.exit(f"{PAGE.name} is out of date: run .venv/bin/python -m scripts.manual.settings_table")
