"""Helpers shared by our own HTTP endpoints and Consul's: query parameters, staleness checks and JSON."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

import msgspec

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.listings import Listing
from serfmp.errors import RemoteError, suggestion
from serfmp.io.http_messages import HttpResponse
from serfmp.model.services.definition_rules import NAME_RULE, is_offered_name
from serfmp.model.stale_view import Statement
from serfmp.text.escaping import json_text, visible

JSON: Final = "application/json"
NO_SNIFFING: Final = ("X-Content-Type-Options", "nosniff")
"""A header that stops browsers from treating a response, which may contain other nodes' text, as HTML."""

_EMPTY: Final = (b"[]", b"{}", b'{"services":[]}')
_FLAGS: Final = {"": True, "1": True, "true": True, "0": False, "false": False}


class RequestError(RemoteError):
    """A request cannot be answered. The client gets the text with this status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class QueryOptions:
    """The query parameters of a request. Methods raise `RequestError` for invalid values."""

    def __init__(self, query: str, known: Collection[str]) -> None:
        """Reject parameters that are not in `known`: ignoring one that was meant as a filter would mislead."""
        self._values: dict[str, list[str]] = {}
        for name, value in split_query(query):
            if name not in known:
                listed = (
                    f"this endpoint accepts {', '.join(sorted(known))}"
                    if known
                    else "this endpoint accepts no parameters"
                )
                hint = suggestion(name, known) if len(name) < 32 else ""
                raise RequestError(400, f"Unsupported parameter '{visible(name)}'{hint}; {listed}.")
            self._values.setdefault(name, []).append(value)

    def texts(self, name: str) -> list[str]:
        """Return the non-empty values of a repeatable parameter."""
        return [value for value in self._values.get(name, ()) if value]

    def text(self, name: str) -> str:
        """Return the value of a parameter, or "" if it is absent."""
        values = self._values.get(name, [""])
        if len(set(values)) > 1:
            raise RequestError(400, f"The '{name}' parameter can only be given once.")
        return values[0]

    def flag(self, name: str) -> bool:
        """Return a boolean parameter. It counts as true if it is given without a value."""
        found = name in self._values and _FLAGS.get(self.text(name).lower())
        if found is None:
            raise RequestError(400, f"The '{name}' parameter must be true or false, not '{visible(self.text(name))}'.")
        return found

    def key(self, *names: str) -> str:
        """Return a cache key built from the values of the named parameters."""
        return repr([self._values.get(name) for name in names])


@lru_cache(maxsize=16)  # clients that wait for one change have sent the same text
def split_query(query: str) -> list[tuple[str, str]]:
    """Parse a query string into (name, value) pairs. The list is cached: do not modify it."""
    return parse_qsl(query, keep_blank_values=True, errors="surrogateescape")


def validate_service_name(name: str) -> str:
    """Return a service name in lower case. Raise `RequestError` if the name is invalid."""
    if not is_offered_name(name):
        raise RequestError(400, f"Invalid service name '{visible(name)}': it must be {NAME_RULE}.")
    return name.lower()


def require_known(catalog: Catalog, *, is_known: bool = True) -> None:
    """Raise `RequestError` (503) if a lookup found nothing and the agent does not have the cluster's member list."""
    if not is_known and not catalog.completeness.allows(Statement.NO_MEMBER):
        raise _stale_view_error(catalog)


def require_members(catalog: Catalog) -> None:
    """Raise `RequestError` (503) if the agent is still joining, or finding its members after a restart."""
    if not catalog.completeness.allows(Statement.ALL_MEMBERS):
        raise _stale_view_error(catalog)


def require_all_services(catalog: Catalog) -> None:
    """Raise `RequestError` (503) if the agent's list of services may be incomplete.

    Clients would treat any omitted service as deleted.
    """
    if not catalog.completeness.allows(Statement.ALL_SERVICES):
        raise _stale_view_error(catalog)


def require_trusted_if_empty(
    catalog: Catalog, service: str | None, body: bytes, matches: Callable[[Listing], object] | None = None
) -> bytes:
    """Return the service lookup result `body` unchanged.

    Raise `RequestError` (503) if the result is empty and the agent's data cannot be trusted. A `service` of None means
    all services.
    """
    if body in _EMPTY and not catalog.trusts_empty_result(service, matches):
        raise _stale_view_error(catalog)
    return body


def _stale_view_error(catalog: Catalog) -> RequestError:
    return RequestError(503, f"The agent's view may be stale: {visible(catalog.completeness.explanation)}; try again.")


def stale_view_headers(catalog: Catalog, service: str | None = None) -> tuple[tuple[str, str], ...]:
    """Return the headers that mark an answer about one service, or all, as possibly stale."""
    if not catalog.completeness.reason:
        return ()
    has_last_known = service in catalog.last_known if service else bool(catalog.last_known)
    return ("X-Serfmp-Doubt", catalog.completeness.staleness.value), *(
        [("X-Serfmp-Kept", "true")] if has_last_known else []
    )


def to_json(value: object) -> bytes:
    """Return JSON on one line, with the escapes of `json_text`."""
    try:
        encoded = msgspec.json.encode(value)
    except UnicodeEncodeError:
        encoded = b"\xff"
    return encoded if encoded.isascii() else json_text(value).encode()  # takes five times as long


def describe_steps(steps: Iterable[tuple[str, str]]) -> list[dict[str, str]]:
    """Return advice, given as (purpose, command) pairs, in the form of a response and without duplicates."""
    return [{"purpose": purpose, "command": command} for purpose, command in dict.fromkeys(steps)]


def json_array(items: Iterable[bytes]) -> bytes:
    """Join encoded JSON values into a JSON array."""
    return b"[%s]" % b",".join(items)


def json_response(body: bytes, *headers: tuple[str, str]) -> HttpResponse:
    """Return a 200 response with this JSON body."""
    return HttpResponse(200, body, JSON, (NO_SNIFFING, *headers))
