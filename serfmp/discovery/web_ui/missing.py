"""Tells the web UI which services should be running on a live host, but are not."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, TypeAlias

from serfmp.discovery.http.answers import describe_steps
from serfmp.discovery.http.bodies import PARTS_PER_STEP
from serfmp.model.members import MemberStatus
from serfmp.model.owned_tags import MissingService, has_orchestration
from serfmp.model.services.missing import read_missing
from serfmp.text.quoting import shell_line

if TYPE_CHECKING:
    from serfmp.discovery.catalog import Catalog
    from serfmp.rollout.progress import RolloutSummary

MissingByNode: TypeAlias = Mapping[str, tuple[MissingService, ...]]


class MissingServices:
    """Reads what the members' records list as missing. A record is decoded only when asked for after a change."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._read: dict[str, tuple[MissingService, ...]] = {}
        catalog.on_host.append(self._forget)

    def by_node(self) -> MissingByNode:
        """Return the missing services of each live member that has any."""
        for _ in self.read_in_steps():
            pass
        return {name: missing for name, missing in self._read.items() if missing}

    def read_in_steps(self) -> Iterator[bytes]:
        """Decode the changed records, and yield b"" after every `PARTS_PER_STEP` of them."""
        for number, name in enumerate(self._catalog.hosts.keys() - self._read.keys(), 1):
            if host := self._catalog.hosts.get(name):
                may_expect = host.member.status is MemberStatus.ALIVE and has_orchestration(host.member.tags)
                self._read[name] = read_missing(host.member.record) if may_expect else ()
            if number % PARTS_PER_STEP == 0:
                yield b""

    def _forget(self, name: str, _host: object) -> None:
        self._read.pop(name, None)


def describe_absent(
    by_node: MissingByNode, summaries: Iterable[RolloutSummary] = (), releases: Collection[str] = ()
) -> list[dict[str, object]]:
    """Return the missing services in the form of `/overview`, without those that a rollout is restarting."""
    if not by_node:
        return []
    # An agent without orchestration loads no code for rollouts, unless its cluster needs it.
    from serfmp.rollout.driver.missing_services import describe_missing, group_missing

    rows: list[dict[str, object]] = []
    for service, nodes in group_missing(dict(sorted(by_node.items())), summaries, releases).items():
        advice = [
            ("Start it, or deploy a working release", ""),
            (
                "If you stopped it on purpose, run on that host",
                shell_line("serfmp", "drain", f"-service={service.name}"),
            ),
        ]
        text = describe_missing(service, nodes)
        rows.append({"service": service.name, "nodes": nodes, "text": text, "advice": describe_steps(advice)})
    return rows
