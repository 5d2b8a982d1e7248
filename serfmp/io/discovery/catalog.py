"""The members by service, label and address. All answers of the process are made from this index.

A change of a member costs time for that member only. It replaces the member's `Listing` in each service in which it
has changed, and the listeners drop their answers for that service. The next request joins them again from the *views*,
the encoded parts that the unchanged listings have kept.

The listings of a service are its answer (`serfmp.services.answers`): those of the members, and those of remembered
members that stand in. So every route and record has the same instances.

An *index* is Consul's number for the last change of something. It starts at the clock in milliseconds, so that it does
not go back when the process restarts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from itertools import chain
from math import inf
from typing import Final

from msgspec import Struct, field, structs

from serfmp.model.members import Member, MemberStatus
from serfmp.model.outlook import Doubt, Outlook, Remembered
from serfmp.model.values import ValuesDoubt
from serfmp.services.answers import may_deny, stands_in
from serfmp.services.instances import Instance, ServiceState, ordinary_tags, read_instances
from serfmp.text.labels import second_label, zone_label
from serfmp.wire.address import MAPPED_PREFIX, V4_LENGTH, V6_LENGTH, to_text

_SHARED_TAGS: Final = 512
"""Number of different sets of tags that are kept to share them among members."""

_PRIME: Final = 2**128 - 159
_FACTOR: Final = 0x9E3779B97F4A7C15F39CC0605CEDC835
"""Modulus and multiplier of `scatter`."""


class CatalogNode(Struct, eq=False):
    """A member in the catalog."""

    member: Member
    address: bytes
    """4 bytes for IPv4, also if it was mapped; 16 for IPv6; empty if it is invalid."""
    label: str = ""
    """Its label in the DNS, which no other member has. Empty unless the member is alive."""
    services: tuple[str, ...] = ()
    json: bytes = b""
    """The member as our own routes show it, once they have encoded it."""
    consul_json: bytes = b""
    """The same for Consul's routes."""

    @property
    def address_text(self) -> str:
        """The IP address, or an empty text."""
        return to_text(self.address) if self.address else ""


class Listing(Struct, eq=False):
    """An instance in the catalog."""

    instance: Instance
    host: CatalogNode
    order: int
    """Its place in the fixed order of this agent. Agents have different orders, so their truncated answers differ."""
    remembered: Remembered | None = None
    """Set if the instance is that of a remembered member."""
    views: dict[str, bytes] = field(default_factory=dict)
    """Its encoded forms (`list_views`). They are never invalidated: a change replaces the whole listing."""

    @property
    def is_passing(self) -> bool:
        """Whether the instance can be used."""
        return self.instance.state is ServiceState.PASSING


class ListedService(Struct, eq=False):
    """A service with at least one instance."""

    index: int
    listings: dict[str, Listing] = field(default_factory=dict)
    """The answer, by the name of the node. It is chosen from the next two."""
    known: dict[str, Listing] = field(default_factory=dict)
    remembered: dict[str, Listing] = field(default_factory=dict)
    passing: int = 0
    """Number of the known listings that pass."""
    selected: dict[bool, list[Listing]] = field(default_factory=dict)
    """The results of `select` since the last change."""

    def select(self, *, passing: bool = False) -> list[Listing]:
        """Return all listings or the passing ones, sorted by node."""
        if not self.selected:
            found = [self.listings[node] for node in sorted(self.listings)]
            self.selected = {False: found, True: [one for one in found if one.is_passing]}
        return self.selected[passing]

    def choose(self, node: str) -> Listing | None:
        """Return the listing of a node that belongs into the answer."""
        known, old = self.known.get(node), self.remembered.get(node)
        if old is None or old.remembered is None:
            return known
        # Only a living member has a label. What it announces itself, even that it is down, outweighs the memory.
        if known is not None and known.host.label:
            return known
        return old if stands_in(old.remembered, old.instance, has_passing=bool(self.passing)) else known


class Catalog:
    """The index. `clock()` returns seconds since the epoch."""

    def __init__(self, local: str, clock: Callable[[], float]) -> None:
        self.local = local
        """Name of the local node."""
        self.outlook = Outlook(Doubt.JOINING, "the agent is starting", knows_members=False, knows_names=False)
        self.kept: Counter[str] = Counter()
        """The services whose answer has remembered instances, with their number."""
        self.remembered_by_label: dict[str, CatalogNode] = {}
        self._remembered: dict[str, CatalogNode] = {}
        self.hosts: dict[str, CatalogNode] = {}
        self.services: dict[str, ListedService] = {}
        self.by_label: dict[str, CatalogNode] = {}
        self.by_address: dict[bytes, list[CatalogNode]] = {}
        """Members that are alive. Several agents can run on one address."""
        self.round_trips: dict[str, float] = {}
        """Estimated seconds to other nodes with services, as far as they are known."""
        self.on_host: list[Callable[[str, CatalogNode | None], None]] = []
        """Called with the name of each member that has changed, and None if it was removed."""
        self.on_listing: list[Callable[[str, str, Listing | None], None]] = []
        """Called with service and node of each listing that has changed, and None if it was removed."""
        self.on_round_trips: list[Callable[[], None]] = []
        self.values_doubt = ValuesDoubt()
        self.on_outlook: list[Callable[[], None]] = []
        self._clock = clock
        self._last_index = 0
        self.hosts_index = self.services_index = self.next_index()
        self._absent_index = self.services_index
        """The index that all services without instances share, so that names which clients ask for take no memory."""
        self._displaced: dict[str, set[str]] = {}
        """For a label that several members want: the names of those that have a second label."""

    def next_index(self) -> int:
        """Return an index that is higher than all earlier ones."""
        # Several changes in one millisecond, or a clock that is set back, still give a higher index.
        self._last_index = max(self._last_index + 1, int(self._clock() * 1000))
        return self._last_index

    def index_of(self, service: str) -> int:
        """Return the index of a service, also of one without instances."""
        return self.services[service].index if service in self.services else self._absent_index

    def select(self, service: str | None, *, passing: bool = False) -> list[Listing]:
        """Return the listings of one service or of all, sorted by service and node."""
        if service is None:
            names = sorted(self.services)
        elif service in self.services:
            names = [service]
        else:
            return []
        return list(chain.from_iterable(self.services[name].select(passing=passing) for name in names))

    def may_deny(self, service: str | None) -> bool:
        """Return whether an answer without instances of this service, or of any, can be trusted."""
        is_known = service in self.services if service else bool(self.services)
        return may_deny(self.outlook, is_known=is_known)

    def set_outlook(self, outlook: Outlook) -> None:
        """Store how sure the agent is."""
        self.outlook = outlook
        for callback in self.on_outlook:
            callback()

    def remember(self, name: str, row: Remembered | None) -> None:
        """Add or replace a remembered member, or remove it if `row` is None."""
        old = self._remembered.pop(name, None)
        if old is not None:
            del self.remembered_by_label[old.label]
        listings: dict[str, Listing] = {}
        host = None if row is None else _make_host(row.member)
        if host is not None and host.address:
            host.label = self._find_unused_label(name)
            self._remembered[name] = self.remembered_by_label[host.label] = host
            listings = {one.service: Listing(one, host, self._order(name), row) for one in _instances(host)}
            host.services = tuple(listings)
        former_services = old.services if old is not None else ()
        for service_name in sorted({*listings, *former_services}):
            _put(self._service(service_name).remembered, name, listings.get(service_name))
            self._publish(service_name, [name])

    def round_trip(self, node: str) -> float | None:
        """Return the estimated seconds to a node with services, if they are known."""
        return 0.0 if node == self.local else self.round_trips.get(node)

    def nearest_first(self, listings: Iterable[Listing]) -> list[Listing]:
        """Sort by distance: local instances first, and those of unknown distance last."""
        seconds = {**self.round_trips, self.local: -inf}
        return sorted(listings, key=lambda listing: (seconds.get(listing.instance.node, inf), listing.order))

    def set_round_trips(self, found: Iterable[tuple[str, float | None]]) -> None:
        """Store new estimates."""
        for node, seconds in found:
            if seconds is None or node not in self.hosts:
                self.round_trips.pop(node, None)
            else:
                self.round_trips[node] = seconds
        for callback in self.on_round_trips:
            callback()

    def update(self, name: str, member: Member | None) -> None:
        """Add or replace a member, or remove it if `member` is None."""
        old = self.hosts.pop(name, None)
        new = None if member is None else _make_host(member)
        if old is not None and old.label:
            self._remove_living(old)
        if new is None:
            self.round_trips.pop(name, None)
        else:
            self.hosts[name] = new
            if new.member.status is MemberStatus.ALIVE and new.address:
                self.by_address.setdefault(new.address, []).append(new)
                self._claim(new, zone_label(name))
        if old is not None and old.label:
            # Only after the claim above: a member that stays alive gets its label back, and no other is relabeled.
            self._pass_on_label(old.label)
            self._pass_on_label(zone_label(name))
        self.hosts_index = self.next_index()
        for callback in self.on_host:
            callback(name, new)
        self._update_listings(name, old, new)

    def _update_listings(self, name: str, old: CatalogNode | None, new: CatalogNode | None) -> None:
        if new is not None and new.address:
            instances = _instances(new)
            new.services = tuple(instance.service for instance in instances)
            is_same = old is not None and _describe(old) == _describe(new)
            for instance in instances:
                known = self.services[instance.service].known.get(name) if instance.service in self.services else None
                # No answer for this service changes, as when another service of the member went down. Keeping the
                # listing keeps its views and the index, so no blocking query returns.
                if is_same and known is not None and known.instance == instance:
                    known.host = new
                else:
                    self._list(instance.service, name, Listing(instance, new, self._order(name)))
        for service in old.services if old is not None else ():
            if new is None or service not in new.services:
                self._list(service, name, None)

    def _order(self, node: str) -> int:
        # The local name is part of it, so that clients of different agents get different instances first.
        return scatter(f"{self.local}\0{node}")

    def _service(self, name: str) -> ListedService:
        if name not in self.services:
            # To clients the service is still absent, until `_publish` puts a listing into its answer.
            self.services[name] = ListedService(self._absent_index)
        return self.services[name]

    def _list(self, name: str, node: str, listing: Listing | None) -> None:
        """Replace the known listing of a node."""
        service = self._service(name)
        had_passing = bool(service.passing)
        old = _put(service.known, node, listing)
        if old is not None and old.is_passing:
            service.passing -= 1
        if listing is not None and listing.is_passing:
            service.passing += 1
        if bool(service.passing) == had_passing:
            self._publish(name, [node])
        else:
            # Whether any instance passes decides for all remembered ones whether they stand in.
            self._publish(name, [*service.remembered, node])

    def _publish(self, name: str, nodes: Iterable[str]) -> None:
        """Choose the listings of these nodes again, and report those that differ."""
        service = self.services[name]
        changed = []
        for node in nodes:
            new = service.choose(node)
            old = _put(service.listings, node, new)
            if old is not new:  # listings are replaced whenever an answer would show a difference
                changed.append((node, new))
                if old is not None and old.remembered is not None:
                    self.kept[name] -= 1
                if new is not None and new.remembered is not None:
                    self.kept[name] += 1
        # Readers test whether a name is in `kept`, so a count of 0 must not stay.
        if not self.kept[name]:
            self.kept.pop(name, None)
        if changed:
            service.index = self.services_index = self.next_index()
            service.selected.clear()
        if not service.known and not service.remembered:
            # A client that has the index of the last instance must see another one now.
            self._absent_index = self.services.pop(name).index
        # Last, so that the listeners see a consistent catalog.
        for node, listing in changed:
            for callback in self.on_listing:
                callback(name, node, listing)

    # --- labels -------------------------------------------------------------------------------------------------------

    def _find_unused_label(self, name: str) -> str:
        """Return a label for a remembered member. Unlike `_claim`, this displaces no other member."""
        label = zone_label(name)
        while True:
            holder = self.by_label.get(label) or self.remembered_by_label.get(label)
            if holder is None or holder.member.name == name:
                return label
            label = second_label(name, label)

    def _remove_living(self, host: CatalogNode) -> None:
        del self.by_label[host.label]
        self.by_address[host.address].remove(host)
        if not self.by_address[host.address]:
            del self.by_address[host.address]
        self._displaced.get(zone_label(host.member.name), set()).discard(host.member.name)

    def _claim(self, host: CatalogNode, label: str) -> None:
        """Give a label to a member. If two want it, it goes to the one with that name, or else to the first by name."""
        relabeled = [host]
        while (holder := self.by_label.get(label)) is not None:
            # The names decide and not the order of arrival, so that all agents give a label to the same member.
            winner, host = sorted((holder, host), key=lambda one: (one.member.name != label, one.member.name))
            winner.label = label
            self.by_label[label] = winner
            # `host` is the loser from here on, and tries its second label.
            self._displaced.setdefault(zone_label(host.member.name), set()).add(host.member.name)
            relabeled.append(host)
            label = second_label(host.member.name, label)
        host.label = label
        self.by_label[label] = host
        # The views of a listing contain the label, so those of a displaced member must be encoded again.
        for changed in relabeled:
            name = changed.member.name
            for service in changed.services:  # none yet for the member that is being added
                known = self.services[service].known[name]
                self._list(service, name, Listing(known.instance, changed, known.order))

    def _pass_on_label(self, label: str) -> None:
        """Give a label that has become free to a member that had to take a second one."""
        waiting = self._displaced.get(label)
        if waiting and label not in self.by_label:
            host = self.hosts[min(waiting)]
            waiting.remove(host.member.name)
            del self.by_label[host.label]
            self._claim(host, label)
        if not waiting:
            self._displaced.pop(label, None)


def list_views(listings: Iterable[Listing], name: str, encode: Callable[[Listing], bytes]) -> list[bytes]:
    """Return `encode(listing)` for each listing, which keeps it under this name."""
    return [one.views.get(name) or one.views.setdefault(name, encode(one)) for one in listings]


def scatter(text: str) -> int:
    """Return 128 bits that depend only on the text, and differ widely for similar texts.

    `hashlib` would load OpenSSL, which takes 4 MB. The bits protect nothing.
    """
    return pow(int.from_bytes(text.encode(errors="surrogateescape") + b"\1") * _FACTOR, 5, _PRIME)


def _put(listings: dict[str, Listing], node: str, listing: Listing | None) -> Listing | None:
    """Replace the listing of a node, or remove it with None. Return the former one."""
    old = listings.pop(node, None)
    if listing is not None:
        listings[node] = listing
    return old


def _instances(host: CatalogNode) -> list[Instance]:
    return read_instances(host.member.name, host.address_text, host.member.status.label, host.member.tags)


def _make_host(member: Member) -> CatalogNode:
    address = member.address.removeprefix(MAPPED_PREFIX) if len(member.address) == V6_LENGTH else member.address
    shared = structs.replace(member, tags=_share(tuple(sorted(member.tags.items()))))
    return CatalogNode(shared, address if len(address) in {V4_LENGTH, V6_LENGTH} else b"")


def _describe(host: CatalogNode) -> tuple[str, dict[str, str]]:
    """Return what the views of a listing show of its member, beside the instance."""
    return host.label, ordinary_tags(host.member.tags)


@lru_cache(maxsize=_SHARED_TAGS)
def _share(tags: tuple[tuple[str, str], ...]) -> Mapping[str, str]:
    """Return one dict for all members with these tags, which saves memory. No caller may change it."""
    return dict(tags)
