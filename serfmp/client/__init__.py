"""Clients for agents: RPC, blocking and with asyncio, and the monitor bus. See docs/client.md."""

import importlib
from typing import TYPE_CHECKING

from serfmp.client.errors import (
    AgentError,
    ClientError,
    ConnectError,
    ConnectionLostError,
    DeadlineError,
    JoinError,
    KeysError,
    ProtocolError,
    UnsupportedError,
)

if TYPE_CHECKING:
    from serfmp.client.asyncio_client import AsyncClient, AsyncQuery, AsyncRecords
    from serfmp.client.blocking_client import Client, Monitor, Query, Stream, ValueWatch
    from serfmp.client.bus_monitor import BusMessage, BusMonitor, Gap
    from serfmp.client.members import Member
    from serfmp.client.records import (
        Event,
        Evidence,
        Handler,
        HandlerResult,
        HandlerRun,
        History,
        KeyResult,
        MemberEvent,
        QueryAnswer,
        QueryEvent,
        ReloadResult,
        Setting,
        UserEvent,
    )
    from serfmp.client.service_records import CheckStatus, Drain, Instance, ServiceReport, ServiceState
    from serfmp.client.tls import Tls
    from serfmp.client.value_records import ValueEntry, ValueWrite

__all__ = [
    "AgentError",
    "AsyncClient",
    "AsyncQuery",
    "AsyncRecords",
    "BusMessage",
    "BusMonitor",
    "CheckStatus",
    "Client",
    "ClientError",
    "ConnectError",
    "ConnectionLostError",
    "DeadlineError",
    "Drain",
    "Event",
    "Evidence",
    "Gap",
    "Handler",
    "HandlerResult",
    "HandlerRun",
    "History",
    "Instance",
    "JoinError",
    "KeyResult",
    "KeysError",
    "Member",
    "MemberEvent",
    "Monitor",
    "ProtocolError",
    "Query",
    "QueryAnswer",
    "QueryEvent",
    "ReloadResult",
    "ServiceReport",
    "ServiceState",
    "Setting",
    "Stream",
    "Tls",
    "UnsupportedError",
    "UserEvent",
    "ValueEntry",
    "ValueWatch",
    "ValueWrite",
]

_MODULES = {
    "AsyncClient": "asyncio_client",
    "AsyncQuery": "asyncio_client",
    "AsyncRecords": "asyncio_client",
    "BusMessage": "bus_monitor",
    "BusMonitor": "bus_monitor",
    "Client": "blocking_client",
    "Gap": "bus_monitor",
    "Member": "members",
    "Monitor": "blocking_client",
    "Query": "blocking_client",
    "Stream": "blocking_client",
    "Tls": "tls",
    "ValueWatch": "blocking_client",
    **dict.fromkeys(("CheckStatus", "Drain", "Instance", "ServiceReport", "ServiceState"), "service_records"),
    **dict.fromkeys(("ValueEntry", "ValueWrite"), "value_records"),
}
"""Modules of names that are not in `records`."""


def __getattr__(name: str) -> object:
    """Import a name when it is first used, because most programs need only a few modules."""
    if name in __all__:
        return getattr(importlib.import_module(f"serfmp.client.{_MODULES.get(name, 'records')}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
