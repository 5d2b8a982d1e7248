import itertools

import pytest

from tests.harness import NeverHeld, StoppedHolding, eventually, holds_throughout, waiting


def test_eventually_returns_the_first_true_value() -> None:
    values = iter([0, None, "", "now", "later"])
    assert eventually(lambda: next(values), 10, "a value", interval_s=0) == "now"


def test_the_error_names_the_condition_and_its_last_value() -> None:
    with pytest.raises(NeverHeld, match=r"not within 0 s: spring; last seen: 0"):
        eventually(lambda: 0, 0, "spring")


def test_eventually_ignores_only_the_given_errors() -> None:
    empty: dict[str, int] = {}
    with pytest.raises(NeverHeld, match="KeyError"):
        eventually(lambda: empty["key"], 0, "a key", ignoring=(KeyError,))
    with pytest.raises(KeyError):
        eventually(lambda: empty["key"], 10, "a key", ignoring=(ValueError,))


def test_holds_throughout_fails_at_the_first_false_value() -> None:
    values = itertools.chain([True, True, False], itertools.repeat(True))
    with pytest.raises(StoppedHolding, match="the weather"):
        holds_throughout(lambda: next(values), 10, "the weather", interval_s=0)


def test_after_a_missed_deadline_later_waits_are_short_and_say_why(monkeypatch) -> None:
    monkeypatch.setattr(waiting, "SHORT_DEADLINE_S", 0.0)
    monkeypatch.setattr(waiting.PATIENCE, "missed_deadlines", waiting.TOLERATED_MISSES + 1)
    with pytest.raises(NeverHeld, match=r"not within 0 s: spring \(not 5 s, because an earlier test"):
        eventually(lambda: 0, 5, "spring")
