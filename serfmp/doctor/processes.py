"""Reports agent processes that keep crashing or stalling. Other checks rarely notice either, or blame the network."""

from __future__ import annotations

from collections.abc import Iterator

from serfmp.doctor.finding import Finding, Status
from serfmp.model.stats import AgentStats


def diagnose_processes(stats: AgentStats) -> Iterator[Finding]:
    """Yield warnings about processes that keep crashing or stalling."""
    if seen := stats.crashing_processes:
        advice = "see the agent's log; after SIGKILL, check the kernel's log for the out-of-memory killer"
        yield Finding("processes", "counted the restarts of the agent's processes", Status.WARNING, seen, advice)
    if seen := stats.frequent_stalls:
        advice = "check the host's load and CPU credits, and the agent's CPU quota and memory limit"
        yield Finding("stalls", "checked whether the agent runs on time", Status.WARNING, seen, advice)
