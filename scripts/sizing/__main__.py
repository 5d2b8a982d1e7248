"""Simulate large clusters, and print or write the sizing table and the plot of docs/concepts/sizing.md.

The last column is calculated from the simulated ones. The exit code is 1 if a cluster did not agree on something, or
showed a running member as failed.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import linear_regression, median
from typing import Final

from rich.console import Console
from rich.progress import Progress, TextColumn, TimeElapsedColumn

from scripts.bench.table import Table
from scripts.sizing.plot import draw
from serfmp.detector.swim.broadcast_queue import TransmitQueue
from serfmp.detector.swim.push_pull import interval_factor
from serfmp.model.core_config import CoreConfig
from serfmp.values.detector.confirmations import ASKED_PER_ROUND
from tests.simulator.large_cluster import LargeCluster
from tests.simulator.sizing import BURST, EVENT_RATE, Figures, Sizing

PAGE: Final = Path(__file__).parents[2] / "docs/concepts/sizing.md"
PLOT: Final = Path(__file__).parents[2] / "docs/images/sizing.svg"
BEGIN, END = "<!-- sizing -->", "<!-- end -->"
SEEDS: Final = {100: 1, 300: 1, 1000: 1}
"""Number of clusters of each size."""
SHORT_SEEDS: Final = {8: 1, 16: 1}
ROUNDS: Final = 2
"""Repetitions of the cheap steps in each cluster."""
CALCULATED: Final = 10_000
CONFIG: Final = CoreConfig("", b"", 0)
"""The defaults."""

TIMES: Final = {
    "join": "member join",
    "crash": "agent crash",
    "lost host": "host failure",
    "lost zone": "zone outage (a third of the hosts)",
    "service": "service change",
    "event": "event",
    "event under load": f"… median at {EVENT_RATE} events/s",
    "query": "query, until all acks arrive",
    "value": "key-value write",
    "burst": f"… {BURST} writes in 1 s, from the first",
    "large value": "… 64 KiB value",
    "confirmed value": "… until `-wait` returns",
}
TRAFFIC: Final = {
    "idle packets": "idle: UDP packets",
    "idle packet bytes": "idle: UDP bytes",
    "idle stream bytes": "idle: TCP bytes",
    "load packets": f"{EVENT_RATE} events/s: UDP packets",
    "load packet bytes": f"{EVENT_RATE} events/s: UDP bytes",
    "lost zone packets": "zone outage: UDP packets",
    "lost zone packet bytes": "zone outage: UDP bytes",
}
"""The labels of the figures."""
PLOTTED: Final = {
    "Seconds until all members know": {name: name for name in ("lost zone", "lost host", "crash", "service", "value")},
    "Bytes that a member sends a second": {
        f"{EVENT_RATE} events a second": "load packet bytes",
        "lost zone": "lost zone packet bytes",
        "idle, TCP": "idle stream bytes",
        "idle, UDP": "idle packet bytes",
    },
}
"""The figure of each line, by the title of its panel."""


def simulate(size: int, seed: int, rounds: int, show: Callable[[str], None]) -> Figures:
    """Return the figures of one cluster. `show` gets the progress."""
    show("forming")
    # The collector would search the tables of all members again and again, which takes longer than the simulation.
    gc.unfreeze()
    gc.collect()
    gc.disable()
    sizing = Sizing(LargeCluster(seed, size))
    gc.freeze()
    gc.set_threshold(100_000)
    gc.enable()
    steps = sizing.list_steps(rounds)
    for number, step in enumerate(steps, 1):
        show(f"{step.__name__.replace('_', ' ')} ({number} of {len(steps)})")
        sizing.run(step)
    return sizing.figures


def calculate(simulated: Mapping[int, Figures], size: int) -> dict[str, float]:
    """Return the figures of a larger cluster, by the formulas in docs/internals/performance.md.

    >>> def uniform(seconds):
    ...     return {name: [seconds] for name in TIMES} | {name: [1024.0] for name in TRAFFIC}
    >>> figures = calculate({100: uniform(1.0), 1000: uniform(2.0)}, 10_000)
    >>> expected = {
    ...     "event": 3.0,
    ...     "confirmed value": 79 * 0.2,
    ...     "idle stream bytes": 1024 * 10 * 180 / 300,
    ...     "load packet bytes": 1024 * 21 / 17,
    ...     "lost zone": 3.0 + 1024 * 2.0 * 10 * 21 / 17 / 2**20,
    ... }
    >>> [name for name in expected if not math.isclose(figures[name], expected[name])]
    []
    """
    profile, largest = CONFIG.profile, max(simulated)
    base = {name: median(values) for name, values in simulated[largest].items()}

    def count_copies(members: int) -> int:
        return TransmitQueue("", profile.retransmit_mult, lambda: members).transmit_limit

    def extend_line(name: str) -> float:
        times = [median(figures[name]) for figures in simulated.values()]
        if math.inf in times:
            return math.inf
        slope, intercept = linear_regression([math.log(members) for members in simulated], times)
        return max(*times, intercept + slope * math.log(size))

    growth, copies = size / largest, count_copies(size) / count_copies(largest)
    figures = {name: extend_line(name) for name in TIMES}
    figures["confirmed value"] = math.ceil(size / ASKED_PER_ROUND) * profile.gossip_interval
    figures |= {name: base[name] for name in ("idle packets", "idle packet bytes")}
    figures["idle stream bytes"] = base["idle stream bytes"] * growth * interval_factor(largest) / interval_factor(size)
    figures |= {name: base[name] * copies for name in ("load packets", "load packet bytes")}
    zone = {name: base[name] * base["lost zone"] * growth * copies for name in TRAFFIC if name.startswith("lost zone")}
    figures["lost zone"] += zone["lost zone packet bytes"] / CONFIG.gossip_budget
    return figures | {name: total / figures["lost zone"] for name, total in zone.items()}


def format_tables(simulated: Mapping[int, Figures], calculated: Mapping[str, float]) -> str:
    """Return the table in Markdown. Traffic hardly differs between seeds, so it has no range."""
    last = f"{CALCULATED:,}, calculated"
    table = Table([*(f"{size:,} members" for size in simulated), last])
    for name, label in (TIMES | TRAFFIC).items():
        text = f"{label}, s" if name in TIMES else f"{label}/s"
        for column, figures in zip(table.columns, simulated.values(), strict=False):
            spread: list[Callable[[list[float]], float]] = [min, median, max] if name in TIMES else [median]
            table.add(text, column, *(_round(statistic(figures[name])) for statistic in spread))
        table.add(text, last, _round(calculated[name]))
    return table.to_markdown()


def describe_samples(figures: Figures, runs: int) -> str:
    """Return how many samples each run contributes to the rows. `figures` has those of all runs of one size.

    >>> describe_samples({name: [1.0] * (6 if name == "query" else 3) for name in TIMES}, runs=3)
    'query 2, other rows 1'
    >>> describe_samples({name: [1.0] for name in TIMES}, runs=1)
    '1'
    """
    counts = {label.partition(",")[0]: len(figures[name]) // runs for name, label in TIMES.items()}
    repeated = [f"{label} {count}" for label, count in counts.items() if count > 1]
    return f"{', '.join(repeated)}, other rows 1" if repeated else "1"


def _round(value: float) -> float:
    """Return a value with two significant digits; further ones differ between seeds."""
    return float(f"{value:.2g}")


def draw_plot(simulated: Mapping[int, Figures], calculated: Mapping[str, float]) -> str:
    """Return the plot as SVG."""

    def make_line(name: str) -> dict[int, float]:
        return {size: median(figures[name]) for size, figures in simulated.items()} | {CALCULATED: calculated[name]}

    return draw({title: {text: make_line(name) for text, name in lines.items()} for title, lines in PLOTTED.items()})


def update_page(page: str, text: str) -> str:
    """Return the page with a new text between the markers.

    >>> page = update_page(f"one {BEGIN} old {END} two", "new")
    >>> page.replace(BEGIN, "[").replace(END, "]").split()
    ['one', '[', 'new', ']', 'two']
    """
    start = page.index(BEGIN) + len(BEGIN)
    return f"{page[:start]}\n\n{text}\n\n{page[page.index(END, start) :]}"


def parse_arguments() -> argparse.Namespace:
    """Return the options of the command line."""
    parser = argparse.ArgumentParser(prog="python -m scripts.sizing", description=__doc__)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write all values to this file")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also write the plot to this file, as SVG")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--write", action="store_true", help="replace the table and the plot in docs")
    form.add_argument("--short", action="store_true", help="take seconds, with small clusters, to see that it works")
    given = parser.parse_args()
    for flag, path in (("--json", given.json), ("--plot", given.plot)):
        if path and (path.is_dir() or not os.access(path.parent, os.W_OK)):
            parser.error(f"{flag}: cannot write the file {path}")
    if given.write and BEGIN not in PAGE.read_text(encoding="utf-8"):
        parser.error(f"--write: {PAGE} lacks the line {BEGIN}")
    return given


def main() -> int:
    """Simulate the clusters one after another, then print and write the results."""
    given = parse_arguments()
    seeds, rounds = (SHORT_SEEDS, 1) if given.short else (SEEDS, ROUNDS)
    simulated: dict[int, Figures] = {size: {} for size in seeds}
    console = Console(stderr=True)
    columns = TimeElapsedColumn(), TextColumn("{task.description}")
    with Progress(
        *columns, console=console, transient=True, refresh_per_second=1, disable=not console.is_terminal
    ) as bar:
        task = bar.add_task("")
        for size, seed in [(size, seed) for size, count in seeds.items() for seed in range(count)]:
            title = f"{size:,} members, cluster {seed + 1} of {seeds[size]}"
            figures = simulate(size, seed, rounds, lambda text: bar.update(task, description=f"{title}: {text}"))  # noqa: B023
            for name, values in figures.items():
                simulated[size].setdefault(name, []).extend(values)
    calculated = calculate(simulated, CALCULATED)
    sums = {
        name: sum(sum(figures[name]) for figures in simulated.values())
        for name in ("events", "missed events", "false failures")
    }
    largest = max(seeds)
    note = (
        f"Runs: {', '.join(f'{count} with {size:,} members' for size, count in seeds.items())}. "
        f"Samples per run: {describe_samples(simulated[largest], seeds[largest])}. Under load, "
        f"gossip missed a member with {sums['missed events']} of {sums['events']:,} events. Running members that were "
        f"shown as failed: {sums['false failures']}."
    )
    table, plot = format_tables(simulated, calculated), draw_plot(simulated, calculated)
    print(f"{table}\n\n{note}\n{time.process_time():.0f} s of CPU time")
    if given.json:
        text = json.dumps({"seeds": seeds, "simulated": simulated, "calculated": {CALCULATED: calculated}})
        # As in the benchmark, null stands for "never".
        given.json.write_text(json.dumps(json.loads(text, parse_constant=lambda _: None), indent=1) + "\n")
    if given.plot:
        given.plot.write_text(plot, encoding="utf-8")
    if given.write:
        PLOT.write_text(plot, encoding="utf-8")
        PAGE.write_text(
            update_page(PAGE.read_text(encoding="utf-8"), f"{table}\n\n<sub>{note}</sub>"), encoding="utf-8"
        )
    has_agreed = all(math.inf not in figures[name] for figures in simulated.values() for name in TIMES)
    return 0 if has_agreed and not sums["false failures"] else 1


if __name__ == "__main__":
    sys.exit(main())
