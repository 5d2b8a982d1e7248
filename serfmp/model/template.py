"""A template and the file that is made from it, for `serfmp render` and for handlers (docs/render.md)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from serfmp.durations import parse_duration
from serfmp.errors import UserError
from serfmp.model.objects import describe, read_flag, read_object, read_seconds, read_text, read_whole

WAIT: Final = (0.25, 5.0)
"""Default quiet time after a change: minimum and maximum, in seconds."""

LOAD_ID: Final = "SERFMP_LOAD_ID"
AGENT_NICE: Final = "SERFMP_AGENT_NICE"
"""Variables with which the agent starts a renderer: `AgentConfig.load_id`, and its own nice value."""

RETRY_LIMIT: Final = 60.0
"""Maximum seconds between two attempts to bring a file up to date."""


class Template(msgspec.Struct, frozen=True):
    """One file to keep up to date. Times in seconds."""

    source: str
    """Path of the template."""
    destination: str
    mode: int | None = None
    """Permissions of the file; None: those of the present file, or 0644."""
    owner: str = ""
    """`USER`, `USER:GROUP` or `:GROUP`; empty: those of the present file."""
    check: str = ""
    """Shell command that gets the path of the new file as its last argument. If it fails, the old file stays."""
    reload: str = ""
    """Shell command that runs after the file was replaced. If it fails, the old file is restored."""
    check_timeout: float = 30.0
    reload_timeout: float = 60.0
    wait: tuple[float, float] = WAIT
    """Quiet time after a change of members: minimum and maximum."""
    splay: float = 0.0
    """Maximum random delay, so that not all hosts reload a service at the same time."""
    backup: bool = False
    """Whether the previous file is kept as `DESTINATION.bak`."""
    min_members: int = 0
    """Number of alive members, including the agent, below which the file stays as it is."""
    join_timeout: float = 600.0
    """Maximum time for which the file stays as it is while the agent has not joined its cluster."""


def parse_wait(text: str) -> tuple[float, float]:
    """Return minimum and maximum of `MIN` or `MIN:MAX`. Raise `UserError`."""
    first, colon, second = text.partition(":")
    minimum = _positive(parse_duration(first), "the quiet time")
    maximum = _positive(parse_duration(second), "the quiet time") if colon else max(4 * minimum, WAIT[1])
    if maximum < minimum:
        raise UserError(f"the maximum quiet time {second} is shorter than the minimum {first}")
    return minimum, maximum


def build_template(values: object, defaults: Mapping[str, Any] | None = None) -> Template:
    """Return the template of a map from JSON or TOML. Raise `UserError` as `read_object` does."""
    checks = dict.fromkeys(Template.__struct_fields__, read_text) | CHECKS
    return Template(**{**(defaults or {}), **read_object(values, checks, required=("source", "destination"))})


def _mode(value: object) -> int:
    if isinstance(value, str) and re.fullmatch("0?[0-7]{3}", value):
        return int(value, 8)
    raise UserError(f"{describe(value)} is not a mode; write it as a string, such as '0640'")


def _positive(value: float, name: str) -> float:
    if value < 0:
        raise UserError(f"{name} is negative")
    return value


def _wait(value: object) -> tuple[float, float]:
    if not isinstance(value, str):
        raise UserError(f"a string such as '250ms:5s' is expected, not {describe(value)}")
    return parse_wait(value)


CHECKS: Final[dict[str, Any]] = {
    "mode": _mode,
    "check_timeout": read_seconds,
    "reload_timeout": read_seconds,
    "wait": _wait,
    "splay": read_seconds,
    "backup": read_flag,
    "min_members": lambda value: read_whole(value, 0, 1 << 20),
    "join_timeout": read_seconds,
}
"""Functions that check the values of the keys that are not plain text."""
