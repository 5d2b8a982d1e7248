"""Rule violations that are known limitations. A test checks that the manual documents each one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from serfmp.rollout.node.runs import VANISHED
from tests.simulator.explorer.history import History
from tests.simulator.explorer.hosts import SECOND, SERVICE
from tests.simulator.explorer.setups import Fault


class Limit(NamedTuple):
    """A documented limitation of rollouts, which excuses certain rule violations."""

    sentence: str
    rules: tuple[str, ...]
    """A rule violation is excused by this known limitation only if its message starts with one of these prefixes."""
    applies: Callable[[History], bool]


LIMITS: Final = (
    # The host still gossips and passes its own checks, so every agent has the same evidence as for a healthy one.
    Limit(
        "A host that becomes unreachable but stays `alive` counts as serving until the command next asks it.",
        ("serving",),
        lambda history: any(incident.fault is Fault.FIREWALL for incident in history.incidents),
    ),
    # Without -service, nothing tells a host which of its services the handler is about.
    Limit(
        "Without `-service`, the gate ignores services that were already failing, unless all were",
        ("verdict",),
        lambda history: f"already failing before the run): {SERVICE}" in history.details,
    ),
    Limit(
        "Without `-service`, that includes a registered batch job that ends during the run.",
        ("good", "repair: one more"),
        lambda history: f"{SECOND}: {VANISHED}" in history.details,
    ),
)


def find_limit(history: History, violation: str) -> Limit | None:
    """Return the documented limitation that explains a violation, if there is one."""
    return next((one for one in LIMITS if violation.startswith(one.rules) and one.applies(history)), None)
