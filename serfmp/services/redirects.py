"""Decides whether a redirect stays within the server that an HTTP check has asked.

A server writes its own URL from the request's `Host` header, or from the address and port that it listens on. The
scheme says nothing: an application behind a TLS proxy calls itself `http://`. A check connects to the same address and
port whatever the URL says, so its headers cannot reach another server.
"""

import re
from collections.abc import Collection
from string import punctuation
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

_HTTP_PORT: Final = 80
_LOCATION_SHOWN: Final = 100
_LOOPBACK: Final = {"localhost", "127.0.0.1"}


def find_own_path(
    location: bytes, path: str, host_header: str, names: Collection[str], port: int, *, has_tls: bool = False
) -> str:
    """Return the path and query to which a request for `path` was redirected; "" for another server or an invalid URL.

    `names` and `port` are what the check has connected to.
    """
    try:
        asked = urlsplit(f"//{host_header}")
        url = urlsplit(urljoin(f"http://{host_header}{path}", quote(location, safe=punctuation)))
        own_names = {asked.hostname, *map(str.lower, names)}
        is_own_name = url.hostname in (own_names | _LOOPBACK if own_names & _LOOPBACK else own_names)
        if url.port:
            is_own_port = url.port in {asked.port, port}
        else:
            # A proxy may drop the port from `Host`. But a plain server that names itself with https means port 443,
            # unless the check poses as a TLS proxy with a `Host` of its own.
            is_own_port = url.scheme == "http" or has_tls or (asked.port is None and port != _HTTP_PORT)
    except ValueError:
        return ""
    if url.scheme in {"http", "https"} and is_own_name and is_own_port:
        return (url.path or "/") + (url.query and f"?{url.query}")
    return ""


def describe_location(location: bytes) -> str:
    """Return the target of a redirect without its credentials, parameters and query, which may hold a session."""
    bare = re.sub(rb"(?s)(?<=//)[^/?#]*@|[;?#].*", b"", location)
    return quote(bare, safe=punctuation)[:_LOCATION_SHOWN] or "another query"
