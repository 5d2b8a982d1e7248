"""Compares how everyday cluster operations perform with and without our deviations from Serf's protocol.

Each combination of operation, timing profile and cluster size runs under both protocols with the same random seeds.
The report shows mean false failures, mean packets and median convergence time. Our result is *clearly worse* if it
exceeds Serf's result times `FACTORS`, plus `MARGINS`.
"""

from __future__ import annotations

import json
import math
from statistics import mean, median
from typing import Final, NamedTuple, Unpack

from serfmp.model.core_config import Deviations, Profile
from serfmp.sim.cluster import Overrides
from serfmp.sim.operations import OPERATIONS
from serfmp.sim.trial import Figures, Trial

SIZES: Final = (4, 10, 30, 100)
"""Default cluster sizes to simulate."""

SERF_RULES: Final[Overrides] = {
    "deviations": Deviations(*(False for _ in Deviations.__struct_fields__)),
    "tick_packets": 1,
    "heal_interval": 1e9,
}
"""`CoreConfig` overrides that make the failure detector behave like Serf's.

Four of our changes cannot be turned off, and so are not compared. Unlike Serf, we skip no probe on reaching the end of
the member list, add jitter to probes, time out each step of a leave, and treat a node's dead message about itself as a
leave.
"""

FACTORS: Final = Figures(false_failures=1.25, seconds=1.25, packets=3.0)
"""The highest acceptable ratio of our results to Serf's.

Our protocol deliberately sends more packets, up to three times as many during mass failures.
"""
MARGINS: Final = Figures(false_failures=0.25, seconds=2.0, packets=1.0)
"""Absolute differences from Serf's results that count as noise. `seconds` is in probe periods."""

RUNS: Final = 5
"""Number of runs per scenario. Large clusters get fewer, unless a bad result needs confirming."""

_COLUMNS: Final = "{:58} {:7} {:>7}  {:>14}  {:>15}  {:>13}  {}"
HEADING: Final = "\n".join(
    _COLUMNS.format(*cells).rstrip()
    for cells in (
        ("", "", "", "false failures", "seconds", "packets", ""),
        ("operation", "profile", "members", "with without", "with without", "with without", ""),
    )
)


class Case(NamedTuple):
    """One scenario in which to compare our protocol with Serf's."""

    operation: str
    profile: Profile
    size: int
    seeds: range


class Row(NamedTuple):
    """The measurements of one case, with and without our deviations from Serf's protocol."""

    case: Case
    shipped: Figures
    without: Figures

    @property
    def worse(self) -> list[str]:
        """The names of the measurements, such as `packets`, in which our protocol is clearly worse than Serf's."""
        margins = MARGINS._replace(seconds=MARGINS.seconds * self.case.profile.probe_interval)
        columns = zip(Figures._fields, self.shipped, self.without, FACTORS, margins, strict=True)
        worse = [name for name, ours, theirs, factor, margin in columns if ours > factor * theirs + margin]
        # Agents that have shut down, or never found the others, send few packets.
        return [name for name in worse if name != "packets" or self.without.seconds < math.inf]

    def text(self) -> str:
        """Format this row for the printed comparison table."""
        pairs = [f"{_show(ours)} {_show(theirs):>7}" for ours, theirs in zip(self.shipped, self.without, strict=True)]
        verdict = f"WORSE: {', '.join(self.worse)}" if self.worse else ""
        return _COLUMNS.format(self.case.operation, self.case.profile.name, self.case.size, *pairs, verdict).rstrip()

    def json(self) -> str:
        """Return the row as one JSON line. `seconds` is null if the cluster never converged."""
        sides = {
            side: {name: value if value < math.inf else None for name, value in figures._asdict().items()}
            for side, figures in (("with", self.shipped), ("without", self.without))
        }
        case = {"operation": self.case.operation, "profile": self.case.profile.name, "members": self.case.size}
        return json.dumps({**case, **sides, "worse": self.worse})


def _show(value: float) -> str:
    return f"{value:.1f}" if value < math.inf else "never"


def count_runs(size: int) -> int:
    """Return how many runs to simulate. Large clusters get fewer, being slower and more consistent."""
    return RUNS if size <= SIZES[1] else 3 if size <= SIZES[2] else 1


def measure(case: Case, **config: Unpack[Overrides]) -> Figures:
    """Run a case with these fields of `CoreConfig`."""
    runs = [Trial(seed, case.size, case.profile, **config).measure(OPERATIONS[case.operation]) for seed in case.seeds]
    failures, seconds, packets = zip(*runs, strict=True)
    return Figures(mean(failures), median(seconds), mean(packets))


def compare(case: Case, without: str | None = None) -> Row:
    """Run `case` with our protocol and with a baseline, by default Serf's protocol.

    If `without` names a `Deviations` field, the baseline is our protocol with only that feature disabled.
    """
    config = SERF_RULES if without is None else Overrides(deviations=Deviations(**{without: False}))
    row = Row(case, measure(case), measure(case, **config))
    if row.worse and len(case.seeds) < RUNS:
        return compare(case._replace(seeds=range(case.seeds.start, case.seeds.start + RUNS)), without)
    return row
