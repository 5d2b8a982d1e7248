"""The declared limits, and docs/bounds.md, which is written from them."""

from __future__ import annotations

from scripts.bounds import PAGE, ROOT, faults, limits, page


def test_every_limit_in_the_program_is_declared() -> None:
    assert faults() == []


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text() == page(), "run: .venv/bin/python -m scripts.bounds --write"


def test_the_counters_of_limits_exist() -> None:
    metrics = (ROOT / "docs" / "metrics.md").read_text()
    for bound in (limit.bound for limit in limits() if limit.bound.counter):
        start, _, end = bound.counter.rpartition(".")
        assert f"{bound.counter}`" in metrics or f"`.{end}`" in metrics or f"`{start}.NAME`" in metrics, bound.counter
