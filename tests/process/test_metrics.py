"""Metrics of one process and their reports."""

from __future__ import annotations

import re
import statistics
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from serfmp.io.monitor.meanings import TOPICS, find_meaning
from serfmp.io.monitor.metrics_store import STORE_LIMIT, MetricsStore
from serfmp.process.frames import Report
from serfmp.process.metrics import BOUNDS, NAME_LIMIT, OVERFLOW, PENDING_VALUES, SAMPLE_VALUES, Metrics, Sample

ROOT = Path(__file__).resolve().parent.parent.parent


def sample_of(values: list[float]) -> Sample:
    """Return a sample with these values, as a monitor gets it."""
    own, received = Sample(), Sample()
    own.add(values)
    received.merge(own.to_plain())
    return received


@given(st.lists(st.floats(0, 1e6), min_size=2, max_size=60))
def test_a_merged_sample_has_the_statistics_of_all_values(values: list[float]) -> None:
    merged = sample_of(values[::2])
    merged.merge(sample_of(values[1::2]).to_plain())
    for sample in (sample_of(values), merged):
        assert (sample.count, sample.low, sample.high) == (len(values), min(values), max(values))
        assert abs(sample.mean - statistics.fmean(values)) <= 1e-6 * max(values) + 1e-9
        assert abs(sample.deviation - statistics.stdev(values)) <= 1e-3 * max(values) + 1e-9
        assert sum(sample.buckets) == len(values)
    assert merged.buckets == sample_of(values).buckets


def test_a_report_of_a_sample_has_its_first_values() -> None:
    sample = Sample()
    for value in range(2 * PENDING_VALUES):
        sample.add([value])
    assert sample.to_plain()[6] == list(range(SAMPLE_VALUES))


def test_a_value_equal_to_a_bound_counts_below_it() -> None:
    buckets = sample_of([0, BOUNDS[0], BOUNDS[3], BOUNDS[-1], BOUNDS[-1] + 1]).buckets
    assert (buckets[0], buckets[3], buckets[-2], buckets[-1]) == (2, 1, 1, 1)


@given(st.lists(st.lists(st.integers(0, 5), max_size=PENDING_VALUES), max_size=8), st.sets(st.integers(0, 7)))
def test_what_could_not_be_reported_is_in_the_next_report(batches: list[list[int]], failed: set[int]) -> None:
    metrics, reported, total = Metrics(), Sample(), 0
    for number, batch in enumerate([*batches, []]):
        metrics.samples("s", batch)
        metrics.count("c", len(batch))
        counters, _, samples = metrics.changes()
        if number not in failed or number == len(batches):
            metrics.mark_reported(counters)
            total += counters.get("c", 0)
            reported.merge(samples["s"]) if "s" in samples else None
    values = [value for batch in batches for value in batch]
    assert total == len(values)
    assert (reported.count, reported.total, reported.squares) == (len(values), sum(values), sum(v * v for v in values))
    assert (reported.low, reported.high) == (min(values, default=0), max(values, default=0))
    assert sum(reported.buckets) == len(values)


def test_counters_are_reported_as_increases_and_gauges_as_values() -> None:
    metrics = Metrics()
    metrics.count("a", 2)
    metrics.gauge("g", 1.5)
    metrics.sample("s", 3)
    counters, gauges, samples = metrics.changes()
    assert (counters, gauges, samples["s"][:2]) == ({"a": 2}, {"g": 1.5}, (1, 3))
    metrics.counters["a"] += 1
    metrics.mark_reported(counters)
    assert metrics.changes() == ({"a": 1}, {"g": 1.5}, {})


def test_values_with_too_many_names_are_dropped_and_counted() -> None:
    metrics = Metrics()
    for number in range(NAME_LIMIT + 5):
        metrics.count(f"serf.events.{number}")
        metrics.sample(f"agent.invoke.{number}", 1)
    counters, _, samples = metrics.changes()
    assert len(counters) == NAME_LIMIT + 1
    assert len(samples) == NAME_LIMIT
    assert counters[OVERFLOW] == 5 * 2


def test_names_that_users_choose_do_not_displace_our_own() -> None:
    store = MetricsStore()
    for generation in range(STORE_LIMIT // NAME_LIMIT + 1):  # each new process may bring other names
        metrics = Metrics()
        for number in range(NAME_LIMIT):
            metrics.count(f"serf.{('events', 'queries')[number % 2]}.{generation}-{number}")
        metrics.count(f"serfmp.own{generation}")
        store.add(Report("detector", *metrics.changes(), []))
    assert [total for name, total in store.counters.items() if name.startswith("serfmp.own")] == [1] * 5
    assert len(store.counters) < STORE_LIMIT + 10


def test_every_metric_has_a_meaning() -> None:
    found = set()
    for path in (ROOT / "serfmp").rglob("*.py"):
        found |= set(re.findall(r'(?:count|counters|sample|gauge)[(\[]f?"([\w.-]+)"', path.read_text()))
    ours = {name for name in found if name.startswith(("serfmp.", "serf.", "memberlist.", "agent."))}
    assert len(ours) > 100
    assert {name for name in ours if not find_meaning(name)} == set()


def test_the_page_lists_exactly_the_metrics_that_have_a_meaning() -> None:
    rows = [f"| {', '.join(f'`{name}`' for name in names)} | {topic} |" for topic, names in TOPICS.items()]
    assert "\n".join(["|---|---|", *rows, "\n"]) in (ROOT / "docs/reference/metrics.md").read_text(), "\n".join(rows)
