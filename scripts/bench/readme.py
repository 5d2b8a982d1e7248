"""The README's table. It repeats medians from the tables of the performance page, so the two always agree.

>>> from scripts.bench.__main__ import PAGE
>>> make_table(PAGE.read_text(encoding="utf-8")) in README.read_text(encoding="utf-8")
True
"""

from __future__ import annotations

from typing import Final, NamedTuple

from scripts.bench.bench import OURS, SERF
from tests.harness.agents import ROOT

README: Final = ROOT / "README.md"


class Headline(NamedTuple):
    """A row of the README, and the section and label of the row that it repeats."""

    title: str
    unit: str
    section: str
    label: str


HEADLINES: Final = (
    Headline(
        "events handled during a 6.5 s test, while another handler takes 5 s per run",
        "%",
        "handlers",
        "slow: events for which the quick handler ran, %",
    ),
    Headline(
        "runs of a 50 ms handler, with `concurrency = 8` (Serf runs one at a time)",
        "per second",
        "pool",
        "one handler that waits 50 ms: runs a second",
    ),
    Headline(
        "user events missing at a peer 1.5 s after a load of 500 per second", "%", "events", "500 a second: lost, %"
    ),
    Headline("median latency of a single user event, on loopback", "ms", "events", "a single event: median delay, ms"),
    Headline("time until a cluster of ten detects a killed agent", "s", "cluster", "`kill -9`: until the last does, s"),
    Headline(
        "… or one that is silent, like an unreachable host",
        "s",
        "cluster",
        "a silent agent: until the last shows it as failed, s",
    ),
    Headline(
        "time until a silent host is out of every DNS answer (Serf: until it is detected)",
        "s",
        "traffic",
        "a silent host is out of every DNS answer (Serf: is shown as failed), s",
    ),
    Headline(
        "CPU time per event at 100 per second, on two agents",
        "ms",
        "events",
        "100 a second: CPU time of both agents for one, ms",
    ),
    Headline(
        "20-byte events from one client, delivered to a peer",
        "per second",
        "events",
        "one client without pauses: delivered a second",
    ),
    Headline("memory of an idle agent without handlers", "MiB", "full_agent", "a plain agent: memory, MiB"),
    Headline("… with DNS, HTTP and orchestration", "MiB", "full_agent", "a full agent: memory, MiB"),
    Headline("agent startup", "ms", "start", "agent: until it answers, ms"),
    Headline("running `members` on a lone agent", "ms", "commands", "`members`, installed, ms"),
)

SECTIONS: Final = tuple(dict.fromkeys(headline.section for headline in HEADLINES))


def make_table(page: str) -> str:
    """Return the README's table for this text of the performance page."""
    lines = [f"| | {OURS} | {SERF} |", "|---|---|---|"]
    for headline in HEADLINES:
        row = _find_row(page, headline)
        medians = [f"{row[kind].split()[0]} {headline.unit}" if kind in row else "" for kind in (OURS, SERF)]
        lines.append(f"| {headline.title} | {' | '.join(medians)} |")
    return "\n".join(lines)


def _find_row(page: str, headline: Headline) -> dict[str, str]:
    section = page.partition(f"<!-- bench: {headline.section} -->")[2].partition("<!--")[0]
    for table in section.strip().split("\n\n"):
        columns, *rows = ([cell.strip() for cell in line.split("|")] for line in table.splitlines())
        for row in rows:
            if row[1] == headline.label:
                return dict(zip(columns, row, strict=True))
    raise LookupError(f"the section {headline.section} has no row {headline.label!r}; update HEADLINES")
