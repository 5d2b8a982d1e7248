"""Command line of the rollout fault explorer. It exits with 1 on any violation not listed in `accepted`."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from tests.simulator.explorer.accepted import find_limit
from tests.simulator.explorer.setups import Setup
from tests.simulator.explorer.suites import SUITES, explore


@dataclass(slots=True)
class Tally:
    """Counts of simulation runs and their rule violations."""

    histories: int = 0
    accepted: int = 0
    """Number of runs whose rule violations are all documented limitations."""
    violating: int = 0
    """Number of runs with an undocumented rule violation."""
    causes: Counter[str] = field(default_factory=Counter)
    """Counts of unexpected violations, keyed by the broken rule and the injected faults."""
    stories: dict[str, list[str]] = field(default_factory=dict)
    """One example log for each key of `causes`."""

    def add(self, other: Tally) -> None:
        """Add the counts from `other` to this tally."""
        self.histories += other.histories
        self.accepted += other.accepted
        self.violating += other.violating
        self.causes += other.causes
        self.stories = other.stories | self.stories


def search(suite: str, depth: int, setup: Setup) -> Tally:
    """Run one scenario with up to `depth` faults, and count the violations."""
    tally = Tally()
    for history in explore(setup, SUITES[suite].faults, depth):
        unknown = [rule for rule in sorted(history.violations) if find_limit(history, rule) is None]
        tally.histories += 1
        tally.violating += bool(unknown)
        tally.accepted += bool(history.violations) and not unknown
        for rule in unknown:
            faults = [str(one.fault) for one in history.incidents] or [
                setup.release,
                setup.complication,
                *setup.recoveries,
            ]
            cause = f"{rule} <- {', '.join(filter(None, faults))}"
            tally.causes[cause] += 1
            tally.stories.setdefault(cause, [str(setup), *history.story])
    return tally


def parse(arguments: list[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator.explorer", description="Try every fault at every step."
    )
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"{', '.join(SUITES)} (default: all)")
    parser.add_argument("-faults", "--faults", type=int, default=1, help="faults in each history (default: 1)")
    parser.add_argument("-only", "--only", default="", help="try only the setups whose description contains this text")
    parser.add_argument("-stories", "--stories", action="store_true", help="print a history for each violation")
    parser.add_argument("-json", "--json", action="store_true", help="print the table as lines of JSON")
    parser.add_argument("-jobs", "--jobs", type=int, default=os.cpu_count() or 1, help="processes (default: all cores)")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.suites if name not in SUITES]:
        parser.error(f"unknown suite '{unknown[0]}'; choose from: {', '.join(SUITES)}")
    options.suites = options.suites or list(SUITES)
    if not any(options.only in str(setup) for name in options.suites for setup in SUITES[name].setups):
        parser.error(f"no setup contains '{options.only}'; one is described as '{SUITES[options.suites[0]].setups[0]}'")
    return options


def main(arguments: list[str] | None = None) -> int:
    """Run the command. Return the exit code."""
    options, total = parse(arguments), Tally()
    if not options.json:
        _write_line(f"{'suite':10}{'histories':>10}{'accepted':>10}{'violating':>10}")
    with ProcessPoolExecutor(options.jobs) as pool:
        for suite in options.suites:
            setups, tally = [setup for setup in SUITES[suite].setups if options.only in str(setup)], Tally()
            for done, part in enumerate(pool.map(partial(search, suite, options.faults), setups), 1):
                tally.add(part)
                if sys.stderr.isatty():
                    sys.stderr.write(f"{suite}: {done} of {len(setups)} setups\r")
            counts = {"histories": tally.histories, "accepted": tally.accepted, "violating": tally.violating}
            row = f"{suite:10}" + "".join(f"{number:10}" for number in counts.values())
            _write_line(json.dumps({"suite": suite, **counts, "causes": tally.causes}) if options.json else row)
            total.add(tally)
    for cause, number in () if options.json else sorted(total.causes.items()):
        _write_line("\n    ".join([f"{number} x {cause}", *(total.stories[cause] if options.stories else ())]))
    return 1 if total.violating else 0


def _write_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
