"""Defines the requests of both clients about registrations, as `serfmp.client.calls` does for all others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import serfmp.client
from serfmp.client.calls import Call, CommandCall
from serfmp.client.errors import ArgumentError


def register_service(service: Mapping[str, Any], *, held: bool = False) -> Call[str]:
    """Register an instance, or replace the one with its ID, and return the ID. Needs an agent with `registration`.

    `service` has the keys of a service in the configuration, such as `{"name": "web", "port": 80}`. The instance stays
    until `deregister_service`, and with `held` at most until this connection ends. `register` also connects again.
    """
    if not isinstance(service, Mapping):
        raise ArgumentError(f"a service must be a mapping with the key 'name', not {type(service).__name__}")
    return CommandCall("register", dict(service), held, make=_take_id)


def _take_id(id: str, _node: str) -> str:
    return id


def deregister_service(id: str) -> Call[None]:
    """Remove a registered instance. An unknown ID is no error."""
    return CommandCall("deregister", id)


def heartbeat(id: str, state: str = "passing", output: str = "") -> Call[None]:
    """Give a check with a `ttl` the state `passing`, `warning` or `critical`, for one more period.

    `id` is that of the check, or of an instance with one such check. `output` is a text for the node's operator.
    """
    return CommandCall("heartbeat", id, state, output)


def begin_maintenance(id: str, reason: str = "") -> Call[None]:
    """Take a registered instance out of all answers until `end_maintenance`, also if it is registered again."""
    return CommandCall("begin-maintenance", id, reason)


def end_maintenance(id: str) -> Call[None]:
    """End the maintenance of a registered instance, if it has one."""
    return CommandCall("end-maintenance", id)


def await_announcement() -> Call[None]:
    """Wait until the agent has announced all earlier changes, and lists them itself. This takes up to a second."""
    return CommandCall("await-announcement")


def registrations() -> Call[tuple[serfmp.client.RegisteredService, ...]]:
    """Return the instances that are registered with the agent, by ID, with the states of their checks."""
    from serfmp.client.registry_records import make_registrations

    return CommandCall("registrations", make=make_registrations)


def node_address() -> Call[str]:
    """Return the IP address of the agent's node, at which clients reach instances without an address of their own."""
    return CommandCall("node-address", make=str)
