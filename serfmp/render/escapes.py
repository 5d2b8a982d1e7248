"""Filters that make text from the network safe in a configuration file.

Every node chooses its own name and tags. A template that inserts them as they are lets a node add lines of its own to
the file. Each filter here returns text that cannot end the word, string or label in which the template inserts it.

`haproxy_name` and `zone_label` replace characters. Different names must not become the same label, so a label that
differs from its name ends in a digest of the name. A node can still name itself after another node's label; the
`labeled` filter resolves such collisions.
"""

from __future__ import annotations

import ipaddress
import json
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Final

from msgspec import Struct, structs

from serfmp.errors import UserError
from serfmp.text.labels import label_digest, zone_label

ADDRESSES_CACHED: Final = 16384
"""Maximum number of cached IP address validation results: computing one takes 10 µs."""

_ZONE: Final = re.compile(r"[A-Za-z0-9_.-]+")
"""Matches the zone (interface) after `%` in an IPv6 address. Python accepts any text there."""
_NOT_HAPROXY: Final = re.compile(r"[^A-Za-z0-9_.:-]")
_NOT_YAML: Final = re.compile(r"[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")
_NOT_UNICODE: Final = re.compile(r"[\ud800-\udfff]")


class HostName(str):
    """A service address that is a validated host name rather than an IP address."""

    __slots__ = ()


def haproxy_name(value: object) -> str:
    """Return a name for a server, backend or frontend of haproxy."""
    text = str(value)
    name = _NOT_HAPROXY.sub("_", text)
    return name if name == text and name else f"{name}-{label_digest(text)}"


def shell(value: object) -> str:
    """Quote a value as a single word for a POSIX shell."""
    text = str(value)
    if "\0" in text:
        raise UserError("a shell command cannot contain a NUL byte")
    return shlex.quote(text)


def to_json(value: object, indent: int | None = None) -> str:
    """Return JSON, with everything but ASCII escaped."""
    return json.dumps(value, indent=indent, sort_keys=True, default=to_plain)


def to_yaml(value: object) -> str:
    """Return YAML on one line. Bytes that are not UTF-8 become U+FFFD, because YAML cannot carry them."""
    text = json.dumps(value, sort_keys=True, default=to_plain, ensure_ascii=False)
    text = _NOT_UNICODE.sub("\ufffd", text)
    return _NOT_YAML.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def is_port(value: object) -> bool:
    """Return whether the value is a port number, as an integer or a string. False for an undefined value."""
    text = str(value) if isinstance(value, str | int) and not isinstance(value, bool) else ""
    return text.isascii() and text.isdigit() and len(text) <= 16 and 0 < int(text) < 65536


def is_ip(value: object) -> bool:
    """Return whether `value` is an IP address string with no zone suffix such as `%eth0`."""
    return isinstance(value, str) and _is_address(value)


def is_ipv6(value: object) -> bool:
    """Return whether `value` is an IPv6 address string with no `%eth0`-style suffix."""
    return is_ip(value) and ":" in str(value)


def host_port(address: object, port: object) -> str:
    """Return `address:port`, with brackets around an IPv6 address. Raise `UserError` if either is invalid."""
    if not is_port(port):
        raise UserError(f"{str(port)!r} is not a port number (1 to 65535)")
    if isinstance(address, HostName):
        return f"{address}:{int(str(port))}"
    text = str(address)
    host, percent, zone = text.partition("%")
    if not is_ip(host) or (percent and not (":" in host and _ZONE.fullmatch(zone))):
        raise UserError(f"{text!r} is not an IP address")
    return f"{f'[{text}]' if ':' in host else text}:{int(str(port))}"


ESCAPES: Final[Mapping[str, Callable[..., str]]] = {
    "haproxy_name": haproxy_name,
    "host_port": host_port,
    "json": to_json,
    "shell": shell,
    "yaml": to_yaml,
    "zone_label": zone_label,
}
"""The Jinja escaping filters, by name."""

TESTS: Final[Mapping[str, Callable[[object], bool]]] = {"ip": is_ip, "ipv6": is_ipv6, "port": is_port}


@lru_cache(maxsize=ADDRESSES_CACHED)
def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def to_plain(value: object) -> object:
    """Return a member as a map, and other collections as lists, for JSON. Other types are errors."""
    if isinstance(value, Struct):
        return structs.asdict(value)
    if isinstance(value, Iterable):
        return list(value)  # an undefined value raises its own error here
    raise TypeError(f"{type(value).__name__} cannot be serialized as JSON")
