"""The invariants find a core that lacks one of its rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from serfmp.detector.serf.clock import MessageRing
from serfmp.detector.serf.layer import Serf
from serfmp.detector.serf.user_events import UserEvents
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.local_node import LocalNode
from serfmp.detector.swim.membership import Membership
from serfmp.detector.swim.suspicion import Suspicion
from tests.simulator.histories import History
from tests.simulator.invariants import BrokenError

SEEDS = (102, 268, 117, *range(104, 180))
"""Each missing rule breaks the run of at least one of them, most of them that of the first three."""


def nothing(*_args: object, **_settings: object) -> None:
    """Replace a method."""


def run_seeds() -> None:
    for seed in SEEDS:
        History(seed).run()


@pytest.mark.long
@pytest.mark.parametrize(
    ("where", "what", "instead", "rule"),
    [
        pytest.param(Membership, "_is_outdated", lambda *_: False, "Order of states", id="stale alives are accepted"),
        pytest.param(Context, "mark_changed", nothing, "Saved state|Suspicion", id="rows are not journaled"),
        pytest.param(LocalNode, "refute", nothing, "Agreement|Reachable", id="accusations are not refuted"),
        pytest.param(
            Suspicion, "deadline", property(lambda self: self.started + 0.1), "Suspicion", id="no time to refute"
        ),
        pytest.param(Serf, "_refute_leave", lambda _: False, "Agreement", id="leave intents are not refuted"),
        pytest.param(MessageRing, "restore", nothing, "User events|Agreement", id="recovery forgets the events"),
        pytest.param(UserEvents, "replay", nothing, "Agreement", id="push/pulls carry no events"),
    ],
)
def test_a_missing_rule_breaks_an_invariant(
    monkeypatch: pytest.MonkeyPatch, where: type, what: str, instead: Callable[..., Any], rule: str
) -> None:
    monkeypatch.setattr(where, what, instead)
    with pytest.raises(BrokenError, match=rule):
        run_seeds()
