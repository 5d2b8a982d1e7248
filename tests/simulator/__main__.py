"""The simulator's command line: random faults, single incidents, measurements, or ordinary operations.

Exits with 1 if an invariant is violated, a measurement exceeds its limit, or an operation performs clearly worse than
recorded. The output contains the command that reproduces a failed simulation.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import islice, product

from serfmp.model.core_config import LAN, WAN
from tests.simulator.calm import CalmRun
from tests.simulator.comparison import CLUSTERS, Case, measure_operation
from tests.simulator.figures import MEASUREMENTS, Values
from tests.simulator.histories import NODES, History
from tests.simulator.invariants import BrokenError
from tests.simulator.operations import OPERATIONS, select
from tests.simulator.value_histories import ValueHistory


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator", description="Simulate clusters of the agent's core."
    )
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("-seed", "--seed", type=int, help="run the random history of this seed, and print its story")
    mode.add_argument("-seeds", "--seeds", type=int, help="number of random histories")
    mode.add_argument("-calm", "--calm", type=int, help="number of calm runs, with one incident at a time")
    mode.add_argument("-values", "--values", type=int, help="number of random histories of the key-value store")
    mode.add_argument("-table", "--table", action="store_true", help="measure all figures")
    mode.add_argument(
        "-operations",
        "--operations",
        nargs="*",
        metavar="TEXT",
        help="measure ordinary operations; only those whose name contains one of these texts",
    )
    parser.add_argument("-sizes", "--sizes", type=int, nargs="+", help="members in the operations")
    parser.add_argument("-json", "--json", action="store_true", help="print the operations as lines of JSON")
    parser.add_argument("-first", "--first", type=int, default=0, help="first seed (default: 0)")
    parser.add_argument("-nodes", "--nodes", type=int, help="nodes of a random history (default: random)")
    parser.add_argument("-quiet", "--quiet", action="store_true", help="print only errors and the result")
    parser.add_argument("-scale", "--scale", type=int, default=1, help="factor for the runs of a row (default: 1)")
    parser.add_argument("-jobs", "--jobs", type=int, default=os.cpu_count() or 1, help="processes (default: all cores)")
    options = parser.parse_args(arguments)
    if options.nodes is not None and options.nodes < NODES[0]:
        parser.error(f"a history needs at least {NODES[0]} nodes, not {options.nodes}")
    if options.sizes and min(options.sizes) < 4:
        parser.error(f"an operation needs at least 4 members, not {min(options.sizes)}")
    if options.operations and not select(options.operations):
        parser.error(f"unknown operation; choose from: {'; '.join(OPERATIONS)}")
    return options


def write_line(text: str) -> None:
    """Print a line, and flush it."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def run_history(seed: int, nodes: int | None, on_line: Callable[[str], None] | None = None) -> tuple[bool, str]:
    """Simulate a cluster under random faults. Return (whether all invariants held, result text)."""
    try:
        return True, str(History(seed, nodes, on_line).run())
    except BrokenError as fault:
        return False, str(fault)


def run_calm(seed: int) -> tuple[bool, str]:
    """Simulate a healthy cluster with one incident at a time. Return (whether all invariants held, result text)."""
    try:
        return True, f"seed {seed}: {CalmRun(seed).run():.0f} s"
    except BrokenError as fault:
        return False, str(fault)


def run_values(seed: int) -> tuple[bool, str]:
    """Simulate the key-value store under random faults. Return (whether all invariants held, result text)."""
    try:
        return True, f"seed {seed}: agreement after {ValueHistory(seed).play():.1f} s"
    except BrokenError as fault:
        return False, str(fault)


def measure(task: tuple[int, int]) -> Values:
    """Run one measurement. `task` is its index in `MEASUREMENTS`, and the seed."""
    return MEASUREMENTS[task[0]].run(task[1])


def measure_all(pool: ProcessPoolExecutor, scale: int) -> Iterator[tuple[bool, str]]:
    """Run all `MEASUREMENTS`, and yield (whether it met its limits, report text) for each."""
    tasks = [(number, seed) for number, row in enumerate(MEASUREMENTS) for seed in range(row.runs * scale)]
    results = pool.map(measure, tasks)
    for row in MEASUREMENTS:
        yield row.judge(list(islice(results, row.runs * scale)))


def compare_all(pool: ProcessPoolExecutor, options: argparse.Namespace) -> Iterator[tuple[bool, str]]:
    """Measure scenarios such as restarts. Yield (whether it is as good as recorded, report text) for each."""
    clusters = list(product((LAN, WAN), options.sizes)) if options.sizes else CLUSTERS
    cases = [Case(name, *cluster) for name in select(options.operations) for cluster in clusters]
    for row in pool.map(measure_operation, cases):
        yield not row.find_worse(), row.json() if options.json else row.text()


def main(arguments: list[str] | None = None) -> int:
    """Run the command. Return the exit code."""
    options = parse(arguments)
    if options.seed is not None:
        is_right, text = run_history(options.seed, options.nodes, None if options.quiet else write_line)
        write_line(text)
        return 0 if is_right else 1
    begun, count, failed = time.monotonic(), 0, 0
    with ProcessPoolExecutor(options.jobs) as pool:
        if options.table:
            results = measure_all(pool, options.scale)
        elif options.operations is not None:
            results = compare_all(pool, options)
        elif options.values is not None:
            results = pool.map(run_values, range(options.first, options.first + options.values), chunksize=10)
        elif options.calm is not None:
            results = pool.map(run_calm, range(options.first, options.first + options.calm))
        else:
            seeds = range(options.first, options.first + options.seeds)
            results = pool.map(partial(run_history, nodes=options.nodes), seeds)
        for is_right, text in results:
            count += 1
            failed += not is_right
            if not (is_right and options.quiet):
                write_line(text)
    if not options.json:
        write_line(f"{failed} of {count} failed ({time.monotonic() - begun:.0f} s)")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
