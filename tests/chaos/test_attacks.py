"""The short form of scripts/chaos/attacks.py: strangers neither lock out honest peers nor take the agent's memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from scripts.chaos.attacks import Options, run
from scripts.harness.report import Progress

if TYPE_CHECKING:
    from collections.abc import Callable

    from scripts.harness.mixed_cluster import Workplace
    from scripts.harness.report import Report


@pytest.mark.quiet
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("attacks", "encrypted"),
    [
        (("expanding_streams", "nested_states", "idle_streams", "idle_clients", "colliding_keys"), False),
        (("unfinished_streams",), True),
    ],
)
def test_honest_peers_are_served_during_attacks(
    check: Callable[[Callable[[Workplace], Report]], None], attacks: tuple[str, ...], encrypted: bool
) -> None:
    options = Options(attacks, encrypted=encrypted, seconds=2.0, has_time_bars=False)
    check(lambda place: run(place, options, Progress(quiet=True)))
