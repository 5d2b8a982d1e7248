"""Decides which handlers of a starting agent have lost the runs that it does not resume (`serfmp.agent.handover`).

A loss belongs to the successor of the handler that had the runs. If an edit has left none, it belongs to each new
handler that takes those events, because one of them is probably the old one. If no handler takes them, the operator
has removed it or its filter on purpose, and nothing is lost.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from msgspec.structs import replace

from serfmp.events.handlers.drops import DROPPING_FOR, DropCause, Drops, Loss, count_runs
from serfmp.events.handlers.succession import Traits, find_successors
from serfmp.text.plurals import counted, first_few

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from serfmp.agent.handover_file import SavedRun
    from serfmp.model.events import Outage
    from serfmp.model.handler_specs import HandlerSpec


class Losses:
    """Collects and logs the drops of the handlers `specs`. `former` has the previous agent's handlers by identity."""

    def __init__(
        self,
        former: Mapping[str, Traits],
        specs: Sequence[HandlerSpec],
        now: float,
        outage: Outage | None,
        log: Callable[[str, str], None],
    ) -> None:
        self._former = former
        self._specs = specs
        self._now = now
        self._log = log
        self.outage = outage
        self.successors = find_successors(former.values(), specs)
        self.drops: dict[str, Drops] = {}
        """The recent drops by the identity of the new handler."""

    def inherit(self, former: str, drops: Drops) -> None:
        """Keep the drops that a former handler had before the stop, unless they have expired."""
        if former in self.successors and self._now < drops.expires_at:
            # A host without a battery clock may boot in the past.
            since, expires_at = min(drops.since, self._now), min(drops.expires_at, self._now + DROPPING_FOR)
            self.drops[self.successors[former].identity] = replace(drops, since=since, expires_at=expires_at)

    def add(self, former: str, loss: Loss) -> None:
        """Count the runs that a former handler has lost."""
        names = {label.removeprefix("user:") for label in loss.events}
        for spec in self._find_candidates(former):
            if any(count_runs(spec, name) for name in names):
                self._count(spec, loss)

    def add_runs(self, runs: Iterable[SavedRun], cause: DropCause) -> None:
        """Count saved runs as lost."""
        for former, labels in group_labels(runs).items():
            for spec in self._find_candidates(former):
                self._count_wanted(spec, labels, cause)

    def add_events(self, names: Sequence[str], cause: DropCause) -> None:
        """Count user events as lost for all handlers that take them."""
        for spec in self._specs:
            self._count_wanted(spec, [f"user:{name}" for name in names], cause)

    def log_unwanted(self, runs: Iterable[SavedRun]) -> None:
        """Log the saved runs that are neither resumed nor lost, because their handler or its filter is gone."""
        unwanted = [
            run for run in runs if not any(count_runs(spec, run.name) for spec in self._find_candidates(run.handler))
        ]
        if unwanted:
            names = first_few(sorted({f"'{self._former[run.handler].title}'" for run in unwanted}), 3)
            runs_text = counted(len(unwanted), "handler run")
            self._log("WARN", f"Discarding {runs_text} of {names} that no configured handler takes")

    def _find_candidates(self, former: str) -> list[HandlerSpec]:
        if former in self.successors:
            return [self.successors[former]]
        continued = {spec.identity for spec in self.successors.values()}
        return [spec for spec in self._specs if spec.identity not in continued]

    def _count_wanted(self, spec: HandlerSpec, labels: Sequence[str], cause: DropCause) -> None:
        if wanted := [label for label in labels if count_runs(spec, label.removeprefix("user:"))]:
            self._count(spec, Loss(cause, len(wanted), wanted))

    def _count(self, spec: HandlerSpec, loss: Loss) -> None:
        loss = loss._replace(outage=self.outage)
        self._log("WARN", f"Script '{spec.title}': {loss.describe()}")
        self.drops[spec.identity] = self.drops.get(spec.identity, Drops()).add(loss, self._now)


def group_labels(runs: Iterable[SavedRun]) -> dict[str, list[str]]:
    """Return the event label of each run, by handler."""
    labels = defaultdict(list)
    for run in runs:
        labels[run.handler].append(f"user:{run.name}")
    return labels
