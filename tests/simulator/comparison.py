"""Compares how everyday cluster operations perform with the figures that are recorded in `operations.jsonl`.

The figures are mean false failures, median convergence time and mean packets. A result is *clearly worse* if it exceeds
the recorded one times `FACTORS`, plus `MARGINS`. After a deliberate change, record the output of `-operations -json`.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from statistics import mean, median
from typing import Final, NamedTuple

from serfmp.model.core_config import LAN, WAN, Profile
from tests.simulator.operations import OPERATIONS
from tests.simulator.trial import Figures, Trial

CLUSTERS: Final = ((LAN, 8), (WAN, 4))
"""The timing profiles and sizes that have recorded figures."""

SEEDS: Final = range(3)
MORE_SEEDS: Final = range(15)
"""These decide if the first result is clearly worse. Two slow runs are enough to double a median of three."""

FACTORS: Final = Figures(false_failures=1.25, seconds=1.25, packets=1.25)
"""The highest acceptable ratio of a result to the recorded one."""
MARGINS: Final = Figures(false_failures=0.25, seconds=2.0, packets=0.25)
"""Absolute differences that count as noise. `seconds` is in probe periods."""

RECORDED: Final = Path(__file__).with_name("operations.jsonl")


class Case(NamedTuple):
    """One operation on one kind of cluster."""

    operation: str
    profile: Profile
    size: int

    @property
    def key(self) -> list[object]:
        """The first columns of this case's line in `RECORDED`."""
        return [self.operation, self.profile.name, self.size]


class Row(NamedTuple):
    """The measurements of one case."""

    case: Case
    figures: Figures

    def find_worse(self) -> list[str]:
        """Return the names of the figures, such as `packets`, that are clearly worse than the recorded ones."""
        lines = map(json.loads, RECORDED.read_text(encoding="utf-8").splitlines())
        recorded = next((line[3:] for line in lines if line[:3] == self.case.key), [math.inf] * len(FACTORS))
        margins = MARGINS._replace(seconds=MARGINS.seconds * self.case.profile.probe_interval)
        columns = zip(Figures._fields, self.figures, recorded, FACTORS, margins, strict=True)
        return [name for name, found, known, factor, margin in columns if found > factor * known + margin]

    def text(self) -> str:
        """Format this row for people."""
        figures = ", ".join(f"{value:.1f} {name.replace('_', ' ')}" for name, value in self.figures._asdict().items())
        verdict = f"; WORSE: {', '.join(worse)}" if (worse := self.find_worse()) else ""
        return f"{self.case.operation} ({self.case.profile.name}, {self.case.size} members): {figures}{verdict}"

    def json(self) -> str:
        """Return the row as a line of `RECORDED`."""
        return json.dumps([*self.case.key, *(round(value, 2) for value in self.figures)])


def measure_operation(case: Case) -> Row:
    """Run a case once for each of `SEEDS`, or of `MORE_SEEDS`."""
    row = _measure(case, SEEDS)
    return _measure(case, MORE_SEEDS) if row.find_worse() else row


def _measure(case: Case, seeds: range) -> Row:
    runs = [Trial(seed, case.size, case.profile).measure(OPERATIONS[case.operation]) for seed in seeds]
    failures, seconds, packets = zip(*runs, strict=True)
    return Row(case, Figures(mean(failures), median(seconds), mean(packets)))
