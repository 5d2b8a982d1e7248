"""Names that users choose become labels: each has a series of its own."""

from __future__ import annotations

from itertools import product

import pytest

from serfmp.io.monitor.metrics_store import MetricsStore
from serfmp.io.monitor.prometheus import render
from serfmp.process.metrics import Sample

PARTS = ("", "\\", "\udcfe", "xfe", "\r", "r", "\n", "n", "\x85", "u0085", '"')


def test_different_names_have_different_series() -> None:
    store = MetricsStore()
    names = {"".join(parts) for parts in product(PARTS, repeat=4)} | {"\r" * 1100, "\\r" * 1100}
    for name in names:
        store.counters[f"serf.events.{name}"] = store.counters[f"serf.queries.{name}"] = 1
        store.samples[f"agent.invoke.{name[:3]}"] = Sample()
    series = [line.rpartition(" ")[0] for line in render(store).splitlines() if not line.startswith("#")]
    assert len(series) == len(set(series))
    assert sum(text.startswith("serf_events_") for text in series) == len(names) + 1


@pytest.mark.parametrize(("name", "label"), [("größe", "größe"), (r"printf 'a\n'", r"printf 'a\\n'")])
def test_a_name_that_looks_like_no_escape_is_the_label(name: str, label: str) -> None:
    store = MetricsStore()
    store.counters[f"serf.events.{name}"] = 1
    assert f'serf_events_by_name_total{{event="{label}"}} 1\n' in render(store)
