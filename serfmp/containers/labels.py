"""Builds a service registration from a container's labels, published ports and health.

The agent itself checks the published port. An instance's health therefore needs no heartbeats, and stays accurate while
Docker, Podman or `serfmp containers` is down. While a container is starting, unhealthy or paused, its registration
includes an extra check that always fails.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from serfmp.errors import UserError

SERVICE_LABEL: Final = "serfmp.service"

ENGINE_KEY: Final = "container_engine"
"""The meta key that holds the engine's socket path.

It marks instances that `serfmp containers` may replace or remove.
"""

CONTAINER_KEY: Final = "container_id"

_META_PREFIX: Final = "serfmp.meta."
_LABELS: Final = (SERVICE_LABEL, "serfmp.port", "serfmp.address", "serfmp.tags", "serfmp.check")
_PORT: Final = re.compile(r"([0-9]{1,5})(?:/(tcp|udp))?")
_TRAEFIK_PORT: Final = re.compile(
    r"traefik\.(http|tcp|udp)\.services\.[^.]+\.loadbalancer\.server\.port", re.IGNORECASE
)
_CHECK_TIMES: Final = {"every": "2s", "timeout": "2s", "fall": 2}


class Binding(NamedTuple):
    """Where the host accepts connections for a port of a container."""

    host: str
    """An IP address. Empty, `0.0.0.0` or `::`: all addresses."""
    port: int
    """0 if Docker routes this address family to the container instead of mapping a host port."""


@dataclass(frozen=True, slots=True)
class Container:
    """A container that runs or is paused."""

    id: str
    name: str
    labels: Mapping[str, str]
    bindings: Mapping[str, tuple[Binding, ...]]
    """The published ports, by container port, such as `80/tcp`."""
    uses_host_network: bool = False
    trouble: str = ""
    """Why the container must get no requests: `starting`, `unhealthy` or `paused`."""

    @property
    def short_id(self) -> str:
        """The ID as `docker ps` shows it."""
        return self.id[:12]


def make_registration(container: Container, engine: str, node_address: str) -> dict[str, Any]:
    """Return the argument of `register_service`. Raise `UserError` for invalid labels or an unreachable port."""
    labels = container.labels
    for key in labels:
        if key.startswith("serfmp.") and key not in _LABELS and not key.startswith(_META_PREFIX):
            raise UserError(f"unknown label {key}; valid labels are {', '.join(_LABELS)} and {_META_PREFIX}KEY")
    name = labels.get(SERVICE_LABEL, "")
    id = f"{name}-{container.short_id}"
    own_port = _choose_port(container)
    binding = _find_binding(container, own_port, node_address)
    address = labels.get("serfmp.address") or binding.host
    if _is_loopback(binding.host) and not _is_loopback(node_address) and "serfmp.address" not in labels:
        raise UserError(
            f"its port {own_port} is published only on {binding.host}, which other hosts cannot reach; publish it "
            f"on another address, or add the label serfmp.address={binding.host}"
        )
    tags = [tag.strip() for tag in labels.get("serfmp.tags", "").split(",") if tag.strip()]
    tags += _make_traefik_tags(container, binding.host, node_address)
    meta = {key.removeprefix(_META_PREFIX): value for key, value in labels.items() if key.startswith(_META_PREFIX)}
    meta |= {ENGINE_KEY: engine, CONTAINER_KEY: container.short_id, "container_name": container.name}
    checks = _make_checks(container, id, own_port)
    return {
        "id": id,
        "name": name,
        "port": binding.port,
        "address": address,
        "tags": tags,
        "meta": meta,
        "checks": checks,
    }


def _choose_port(container: Container) -> str:
    """Return the service's port inside the container, such as `80/tcp`."""
    labels = container.labels
    if "serfmp.port" in labels:
        return _parse_port("serfmp.port", labels["serfmp.port"])
    ports = {_parse_port(key, value) for key, value in labels.items() if _TRAEFIK_PORT.fullmatch(key)}
    ports = ports or set(container.bindings)
    if len(ports) == 1:
        return ports.pop()
    if ports:
        raise UserError(f"it has several ports ({', '.join(sorted(ports))}); choose one with the serfmp.port label")
    if container.uses_host_network:
        raise UserError("it uses host networking; set its port with the serfmp.port label")
    raise UserError("it has no published ports; start it with --publish")


def _parse_port(key: str, text: str) -> str:
    found = _PORT.fullmatch(text.strip())
    if found is None or not 0 < int(found[1]) < 65536:
        raise UserError(f"invalid label {key}={text!r}: expected a container port, such as 80")
    default = "udp" if key.lower().startswith("traefik.udp.") else "tcp"
    return f"{int(found[1])}/{found[2] or default}"


def _find_binding(container: Container, own_port: str, node_address: str) -> Binding:
    """Return the address and port where a container port is published. An empty address means the node's own."""
    if container.uses_host_network:
        return Binding("", int(own_port.partition("/")[0]))
    listed = container.bindings.get(own_port)
    if not listed:
        raise UserError(f"its port {own_port} is not published; start it with --publish {own_port}")
    bindings = [binding for binding in listed if binding.port]
    if not bindings:
        raise UserError(f"its port {own_port} is routed and has no host port; use a network whose gateway mode is nat")
    # Docker can choose different ports for IPv4 and IPv6.
    all_addresses = "::" if ":" in node_address else "0.0.0.0"
    for binding in bindings:
        if binding.host in {"", all_addresses, node_address}:
            return Binding("", binding.port)
    single = [binding for binding in bindings if not ipaddress.ip_address(binding.host).is_unspecified]
    if single:
        return next((binding for binding in single if not _is_loopback(binding.host)), single[0])
    if len(bindings) < len(listed) and not container.labels.get("serfmp.address"):
        family = "IPv6" if ":" in bindings[0].host else "IPv4"
        raise UserError(
            f"its port {own_port} has a host port only for {family}, but the node's address is {node_address}; set "
            f"the serfmp.address label to the host's {family} address"
        )
    return Binding("", bindings[0].port)  # it may accept both families; the check shows that


def _make_traefik_tags(container: Container, host: str, node_address: str) -> list[str]:
    """Convert Traefik labels to tags. Container ports become published ports, because Traefik connects to the host."""
    tags = []
    for key, value in sorted(container.labels.items()):
        if _TRAEFIK_PORT.fullmatch(key):
            binding = _find_binding(container, _parse_port(key, value), node_address)
            if binding.host not in {"", host}:
                raise UserError(
                    f"the port in {key} is published only on {binding.host}; publish it on the "
                    "same address as the service port"
                )
            tags.append(f"{key}={binding.port}")
        elif key.lower().startswith("traefik."):
            # Compose files spread long rules over several lines, and a tag has one.
            one_line = " ".join(line.strip() for line in value.splitlines())
            tags.append(f"{key}={one_line}")
    return tags


def _make_checks(container: Container, id: str, own_port: str) -> list[dict[str, Any]]:
    wanted = container.labels.get("serfmp.check") or ("tcp" if own_port.endswith("/tcp") else "none")
    checks: list[dict[str, Any]] = []
    if wanted == "tcp":
        checks.append({"id": f"service:{id}", "name": "Published port", "tcp": True, **_CHECK_TIMES})
    elif wanted.startswith("/"):
        checks.append({"id": f"service:{id}", "name": "Published port", "http": wanted, **_CHECK_TIMES})
    elif wanted != "none":
        raise UserError(f"invalid label serfmp.check={wanted!r}: expected tcp, none or a path such as /health")
    if container.trouble:
        # It gets no heartbeat, so it is critical until a later registration lacks it.
        checks.append({"id": f"container:{id}", "name": f"Container is {container.trouble}", "ttl": "1h"})
    return checks


def _is_loopback(host: str) -> bool:
    return bool(host) and ipaddress.ip_address(host).is_loopback
