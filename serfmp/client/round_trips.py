"""Estimates the round-trip times from an agent to many members."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Final

from serfmp.client.blocking_client import Client
from serfmp.client.calls import Call
from serfmp.client.errors import AgentError
from serfmp.client.protocol import CommandCall
from serfmp.model.rpc_commands import CoordinateQuestion
from serfmp.wire.coordinate import distance_ns

NODES_PER_REQUEST: Final = 2048
"""Number of names in one request, well below the agent's limit on the entries of a request."""


def ask_round_trips(client: Client, own: str, nodes: Sequence[str]) -> dict[str, float] | None:
    """Return the known estimates in seconds, or None if the agent, like Serf, only reports single coordinates."""
    found: dict[str, float] = {}
    for start in range(0, len(nodes), NODES_PER_REQUEST):
        body = CoordinateQuestion(Node=own, RoundTrips=nodes[start : start + NODES_PER_REQUEST])
        request: Call[Mapping[str, float]] = CommandCall("get-coordinate", body, make=itemgetter("RoundTrips"))
        try:
            found.update(client.do(request))
        except AgentError:  # coordinates are disabled
            return {}
        if not found:
            return None
    return found


def compute_round_trips(client: Client, own: str, nodes: Sequence[str]) -> dict[str, float]:
    """Return the known estimates in seconds, with one request for each coordinate."""
    try:
        here = client.coordinate(own)
        others = {node: client.coordinate(node) for node in nodes}
    except AgentError:  # coordinates are disabled
        return {}
    return {
        node: distance_ns(here, there) / 1e9
        for node, there in others.items()
        if here is not None and there is not None and len(here.vec) == len(there.vec)
    }
