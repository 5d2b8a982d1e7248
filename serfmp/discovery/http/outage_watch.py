"""Follows the services without a passing instance, for `/events`. They are computed only when a client needs them."""

from __future__ import annotations

from typing import Final

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.http.answers import describe_steps, to_json
from serfmp.discovery.listings import CatalogNode, InstanceKey, Listing
from serfmp.services.outages import Outage, find_outages, services_before_leave
from serfmp.text.quoting import shell_line

_PRUNE: Final = "If the service is retired, remove each of its members"


class OutageWatch:
    """Tracks the services without a passing instance, and encodes them as a server-sent event."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._departed: dict[str, list[str]] = {}
        self._outages: list[Outage] = []
        self._encoded: list[Outage] | None = None
        """The outages that `_event` describes."""
        self._event = b""
        self._is_outdated = True
        for name, host in catalog.hosts.items():
            self._on_host(name, host)
        catalog.on_host.append(self._on_host)
        catalog.on_listing.append(self._on_listing)

    def outages(self) -> list[Outage]:
        """Return the current outages."""
        if self._is_outdated:
            states = {
                name: (listing.state for listing in service.listings.values())
                for name, service in self._catalog.services.items()
            }
            self._outages, self._is_outdated = find_outages(states, self._departed), False
        return self._outages

    def current(self) -> bytes:
        """Return the current outages as an encoded server-sent event."""
        if (outages := self.outages()) is not self._encoded:
            self._event = b"event: outages\ndata: %s\n\n" % to_json({"outages": list(map(_describe, outages))})
            self._encoded = outages
        return self._event

    def take_change(self) -> bytes:
        """Return the outages event, or b"" if it is unchanged since the last call to this method or `current`."""
        before = self._event
        return b"" if self.current() == before else self._event

    def _on_host(self, name: str, host: CatalogNode | None) -> None:
        if name in self._departed:
            del self._departed[name]
            self._is_outdated = True
        if host is None:
            return
        if services := services_before_leave(host.member.status.label, host.member.tags, host.member.record):
            self._departed[name] = services
            self._is_outdated = True

    def _on_listing(self, _key: InstanceKey, _listing: Listing | None) -> None:
        self._is_outdated = True


def _describe(outage: Outage) -> dict[str, object]:
    advice = [(_PRUNE, f"serfmp force-leave -prune {shell_line(outage.left[0])}")] if outage.left else []
    return {"service": outage.service, "left": outage.left, "advice": describe_steps(advice)}
