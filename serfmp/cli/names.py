"""Shell completers that fetch names from the agent selected by the `-rpc-…` flags. On error they offer nothing."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import click

from serfmp.cli.connection import connected, take_rpc_options
from serfmp.client import Client
from serfmp.errors import SerfmpError

REQUEST_LIMIT_S: Final = 1.0
"""Seconds to wait for the agent to supply shell completions."""

_SAFE_NAME: Final = r"[\w.][\w.:@+/-]*"
"""Matches names that are safe for shell completion. Bash would execute a name such as `$(reboot)`."""


def member_names(context: click.Context, _parameter: click.Parameter, _typed: str) -> list[str]:
    """Return the names of all members."""
    with suppress(SerfmpError), _connected(context) as client:
        return _safe(member.name for member in client.members())
    return []


def service_names(context: click.Context, _parameter: click.Parameter, _typed: str) -> list[str]:
    """Return the names of all services."""
    with suppress(SerfmpError), _connected(context) as client:
        return _safe(instance.service for instance in client.services())
    return []


def registered_ids(context: click.Context, _parameter: click.Parameter, _typed: str) -> list[str]:
    """Return the IDs of the instances that are registered with the agent."""
    with suppress(SerfmpError), _connected(context) as client:
        return _safe(row.id for row in client.registrations())
    return []


def value_keys(context: click.Context, _parameter: click.Parameter, _typed: str) -> list[str]:
    """Return all keys of the key-value store."""
    with suppress(SerfmpError), _connected(context) as client:
        return _safe(entry.key for entry in client.list_values())
    return []


def _connected(context: click.Context) -> Client:
    return connected(take_rpc_options(dict(context.params))._replace(timeout=REQUEST_LIMIT_S))


def _safe(names: Iterable[str]) -> list[str]:
    return sorted({name for name in names if re.fullmatch(_SAFE_NAME, name)})
