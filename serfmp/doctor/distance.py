"""Finds members that are too far away for the probes, and suggests a profile or timeouts that fit.

A round trip can be too long for either end:

- For the agent, if it exceeds the agent's probe timeout. Serf agents do not report theirs.
- For the member, whose settings the doctor does not know. Asked to ping the agent, the member sends a nack when it
  stops waiting. The request and the nack take one round trip, and the member's ping takes another. So a nack that
  arrives within two round trips shows that the member stopped too early, and says nothing about a firewall.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from serfmp.client import Member
from serfmp.doctor import gossip
from serfmp.doctor.finding import Finding, Status, list_some
from serfmp.doctor.gossip import Reply
from serfmp.model.core_config import LAN, PROFILES, WAN
from serfmp.wire.packet import PacketFormat

CONFIRMATIONS: Final = 2
"""Number of further pings that must be slow as well, because a busy host on a LAN can delay a single ack."""

MARGIN: Final = 1.25
"""Timeouts fit if they are this many times the round trip, which varies."""

_OVERRIDES: Final = ("probe_interval", "probe_timeout")


class Distant(NamedTuple):
    """A member that is too far away."""

    round_trip: float
    """The shortest measured round trip, in seconds."""
    gives_up: bool
    """Whether the member stops waiting for the agent's ack before it can arrive."""


class _Probes(NamedTuple):
    """An agent's probe timing, in seconds."""

    interval: float
    timeout: float

    def fits(self, round_trip: float) -> bool:
        """Return whether direct and indirect pings have enough time. Indirect pings get the rest of the interval."""
        return MARGIN * round_trip <= min(self.timeout, self.interval - self.timeout)


def _read_probes(settings: Mapping[str, Any]) -> _Probes:
    profile = PROFILES.get(settings.get("profile", ""), LAN)
    interval = settings.get("probe_interval") or profile.probe_interval
    return _Probes(interval, settings.get("probe_timeout") or profile.probe_timeout)


def find_distant(
    peers: Sequence[Member],
    pings: Mapping[str, Reply],
    pings_back: Mapping[str, Reply],
    settings: Mapping[str, Any] | None,
    packet_format: PacketFormat,
) -> dict[str, Distant]:
    """Return the peers that are too far away, by name. Only those that seem so are pinged again.

    `pings` has each peer's ack, and `pings_back` its reply to the request to ping the agent.
    """
    own_timeout = math.inf if settings is None else _read_probes(settings).timeout
    round_trips = {peer.name: pings[peer.name].seconds for peer in peers}
    nacks = {name: reply.seconds for name, reply in pings_back.items() if reply.error}

    def gives_up(name: str) -> bool:
        return nacks.get(name, math.inf) < 2 * round_trips[name]

    def select_distant() -> list[Member]:
        return [peer for peer in peers if round_trips[peer.name] > own_timeout or gives_up(peer.name)]

    for _ in range(CONFIRMATIONS):
        longest = max(round_trips.values(), default=0.0)
        for name, reply in gossip.ping(select_distant(), packet_format, round_trip=longest).items():
            round_trips[name] = min(round_trips[name], reply.seconds)
    return {peer.name: Distant(round_trips[peer.name], gives_up(peer.name)) for peer in select_distant()}


def diagnose_round_trips(distant: Mapping[str, Distant], settings: Mapping[str, Any] | None) -> Finding:
    """Return the finding for at least one member that is too far away."""
    seen = {
        name: f"{peer.round_trip * 1000:.0f} ms is too long for {_name_limit(peer.round_trip, settings)}"
        for name, peer in distant.items()
    }
    status, advice = Status.WARNING, _advise(max(peer.round_trip for peer in distant.values()), settings)
    # A late ack still counts for the agent's own probe, but a member that gives up cannot probe for others at all.
    if any(peer.gives_up for peer in distant.values()):
        status, advice = Status.ERROR, f"{advice}; then run doctor again, because the delay can hide a firewall"
    return Finding("round trip", "compared round trips with the probe timeouts", status, list_some(seen), advice)


def _name_limit(round_trip: float, settings: Mapping[str, Any] | None) -> str:
    """Return the settings for which a round trip is too long."""
    if settings is None or _read_probes(settings).fits(round_trip):
        return "that member's profile"
    profile = f"the {settings.get('profile') or LAN.name} profile"
    overrides = _list_overrides(settings)
    return f"{profile} with this agent's {overrides}" if overrides else profile


def _advise(round_trip: float, settings: Mapping[str, Any] | None) -> str:
    """Return the change of settings after which the probes allow a round trip."""
    known = settings or {}
    has_wan, overrides = known.get("profile") == WAN.name, _list_overrides(known)
    if settings is not None and _read_probes(settings).fits(round_trip):
        same = f"the same profile and {overrides} as this agent" if overrides else f"the {known['profile']} profile too"
        return f"give these members {same}"
    if not _Probes(WAN.probe_interval, WAN.probe_timeout).fits(round_trip):
        timeout = math.ceil(2 * round_trip)
        profile = "" if has_wan else "profile to wan, "
        return f"set {profile}probe_timeout to {timeout}s and probe_interval to {2 * timeout}s on all agents"
    if has_wan:
        return f"remove {overrides} on all agents, so that the wan profile applies"
    return "set profile to wan on all agents" + (f", and remove {overrides}" if overrides else "")


def _list_overrides(settings: Mapping[str, Any]) -> str:
    """Return the names of the settings that override the profile's probe timing; empty if none is set."""
    return " and ".join(key for key in _OVERRIDES if settings.get(key))
