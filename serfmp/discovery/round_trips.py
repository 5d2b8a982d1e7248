"""Prefetches round-trip time estimates for service hosts, so that DNS and HTTP lookups never wait for them.

The detector computes the estimates from network coordinates, which change slowly. A new node's estimate is fetched
immediately, and existing estimates are refreshed round-robin. Only one request is in flight at a time.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Final

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.listings import InstanceKey, Listing
from serfmp.model.requests import RoundTripsRequest
from serfmp.process.detector_channel import DetectorChannel
from serfmp.process.loop import Loop

REFRESH_PERIOD: Final = 2.0
"""Seconds between refreshes of round-trip time estimates."""

NODES_PER_REQUEST: Final = 256
"""Number of nodes per request for round-trip estimates. The detector needs about a millisecond for them."""


class RoundTrips:
    """Fetches round-trip time estimates from the detector, and stores them in the catalog."""

    def __init__(self, loop: Loop, detector: DetectorChannel, catalog: Catalog) -> None:
        self._detector = detector
        self._catalog = catalog
        self._new: dict[str, None] = {}
        self._rotation: dict[str, None] = {}
        """A queue of the nodes that offer services. The node with the oldest round-trip estimate comes first."""
        self._is_asking = False
        catalog.on_listing.append(self._on_listing)
        loop.call_every(REFRESH_PERIOD, lambda: self._ask(self._rotation))
        loop.before_wait.append(lambda: self._ask(self._new))

    def _on_listing(self, key: InstanceKey, listing: Listing | None) -> None:
        _, node, _ = key
        host = self._catalog.hosts.get(node)
        if host is None or not host.keys:
            self._new.pop(node, None)
            self._rotation.pop(node, None)
        elif listing is not None and node != self._catalog.local and node not in self._rotation:
            self._new[node] = None

    def _ask(self, queue: dict[str, None]) -> None:
        if not queue or self._is_asking:
            return
        nodes = tuple(islice(queue, NODES_PER_REQUEST))
        for node in nodes:
            del queue[node]
            self._rotation[node] = None
        self._is_asking = True
        self._detector.ask(RoundTripsRequest(nodes), partial(self._on_answer, nodes))

    def _on_answer(self, nodes: tuple[str, ...], seconds: list[float | None] | None, _error: str) -> None:
        self._is_asking = False
        if seconds is not None:
            self._catalog.set_round_trips(zip(nodes, seconds, strict=True))
