"""The events that only the web UI subscribes to: outages, the tally of each service, and dropped timeline entries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.http.answers import to_json
from serfmp.discovery.http.outage_watch import OutageWatch
from serfmp.discovery.listings import InstanceKey, Listing
from serfmp.discovery.web_ui.timeline import Timeline, TimelineEntry


class WebUiFeed:
    """Collects the changes between two calls of `take`, while `has_readers()` is true."""

    def __init__(
        self, catalog: Catalog, outages: OutageWatch, timeline: Timeline, has_readers: Callable[[], bool]
    ) -> None:
        self._catalog = catalog
        self._outages = outages
        self._timeline = timeline
        self._has_readers = has_readers
        self._changed: set[str] = set()
        self._dropped: list[int] = []
        catalog.on_listing.append(self._on_listing)
        timeline.on_drop.append(self._on_drop)

    def current(self) -> bytes:
        """Return the events with which a stream begins."""
        return self._outages.current() + self._tally(self._catalog.services, is_complete=True)

    def take(self) -> bytes:
        """Return the events since the last call."""
        events = self._outages.take_change() if self._has_readers() else b""
        if self._changed:
            events += self._tally(self._changed, is_complete=False)
        if self._dropped:
            dropped = {"numbers": self._dropped, "until": self._timeline.dropped_until}
            events += b"event: timeline-dropped\ndata: %s\n\n" % to_json(dropped)
        self._changed, self._dropped = set(), []
        return events

    def _tally(self, names: Iterable[str], *, is_complete: bool) -> bytes:
        services = self._catalog.services
        listings = {name: services[name].listings.values() if name in services else () for name in names}
        states = {name: dict(Counter(one.state.value for one in found)) for name, found in listings.items()}
        return b"event: tallies\ndata: %s\n\n" % to_json({"services": states, "complete": is_complete})

    def _on_listing(self, key: InstanceKey, _listing: Listing | None) -> None:
        if self._has_readers():
            self._changed.add(key[0])

    def _on_drop(self, entry: TimelineEntry) -> None:
        if self._has_readers():
            self._dropped.append(entry.number)
