"""From a container to its registration."""

import pytest

from serfmp.containers.labels import Binding, Container, make_registration
from serfmp.errors import UserError
from serfmp.model.services.registrations import parse_registration

NODE = "192.0.2.1"
TRAEFIK_PORT = "traefik.http.services.web.loadBalancer.server.port"
EVERYWHERE = (Binding("::", 32001), Binding("0.0.0.0", 32000))
ROUTED_IPV6 = (Binding("::", 0), Binding("0.0.0.0", 32000))


def register(bindings, labels=(), node=NODE, **fields):
    container = Container("a" * 64, "web-1", {"serfmp.service": "web", **dict(labels)}, bindings, **fields)
    return parse_registration(make_registration(container, "/engine.sock", node))


@pytest.mark.parametrize(
    ("published", "labels", "node", "expected"),
    [
        (EVERYWHERE, {}, NODE, ("", 32000)),
        (EVERYWHERE, {}, "2001:db8::1", ("", 32001)),
        (EVERYWHERE[:1], {}, NODE, ("", 32001)),
        (ROUTED_IPV6, {}, NODE, ("", 32000)),
        (ROUTED_IPV6, {"serfmp.address": NODE}, "2001:db8::1", (NODE, 32000)),
        ((Binding("", 81),), {}, NODE, ("", 81)),
        ((Binding(NODE, 81),), {}, NODE, ("", 81)),
        ((Binding("127.0.0.1", 81), Binding("192.0.2.2", 82)), {}, NODE, ("192.0.2.2", 82)),
        ((Binding("127.0.0.1", 81),), {}, "127.0.0.2", ("127.0.0.1", 81)),
        ((Binding("127.0.0.1", 81),), {"serfmp.address": "127.0.0.1"}, NODE, ("127.0.0.1", 81)),
    ],
)
def test_the_instance_is_where_its_port_is_published(published, labels, node, expected):
    definition = register({"80/tcp": published}, labels, node).definition
    assert (definition.address, definition.port) == expected


@pytest.mark.parametrize(
    ("published", "node", "reason"),
    [
        (ROUTED_IPV6, "2001:db8::1", "host's IPv4 address"),
        ((Binding("0.0.0.0", 0), Binding("::", 81)), NODE, "host's IPv6 address"),
        (ROUTED_IPV6[:1], "2001:db8::1", "routed and has no host port"),
    ],
)
def test_a_routed_port_is_not_registered_at_the_address_of_the_node(published, node, reason):
    with pytest.raises(UserError, match=reason):
        register({"80/udp": published}, node=node)


def test_a_container_in_the_network_of_the_host_has_the_port_of_its_label():
    assert register({}, {"serfmp.port": "81"}, uses_host_network=True).definition.port == 81


def test_each_port_in_the_labels_of_traefik_becomes_its_published_port():
    labels = {
        "serfmp.port": "80",
        "serfmp.tags": "v2, blue",
        TRAEFIK_PORT: "80",
        "traefik.udp.services.dns.loadbalancer.server.port": "80",
        "traefik.http.routers.web.rule": "Host(`a`) ||\n  Host(`b`)\n",
        "com.example.password": "private",
    }
    assert register({"80/tcp": EVERYWHERE, "80/udp": (Binding("", 53),)}, labels).definition.tags == (
        "v2",
        "blue",
        "traefik.http.routers.web.rule=Host(`a`) || Host(`b`)",
        f"{TRAEFIK_PORT}=32000",
        "traefik.udp.services.dns.loadbalancer.server.port=53",
    )


def test_a_label_cannot_replace_the_mark_of_the_engine():
    labels = {"serfmp.meta.container_engine": "/another.sock", "serfmp.meta.version": "2"}
    meta = register({"80/tcp": EVERYWHERE}, labels).definition.meta
    assert (meta["container_engine"], meta["version"]) == ("/engine.sock", "2")


@pytest.mark.parametrize(
    ("port", "check", "trouble", "kinds"),
    [
        ("80/tcp", "", "", ["tcp"]),
        ("80/tcp", "/health", "paused", ["http", "ttl"]),
        ("80/tcp", "none", "", []),
        ("53/udp", "", "unhealthy", ["ttl"]),
    ],
)
def test_checks_follow_the_label_and_the_health(port, check, trouble, kinds):
    registration = register({port: EVERYWHERE}, {"serfmp.check": check}, trouble=trouble)
    assert [one.kind for one in registration.checks] == kinds


@pytest.mark.parametrize(
    ("bindings", "labels", "error"),
    [
        ({}, {}, "it has no published ports"),
        ({"80/tcp": EVERYWHERE, "81/tcp": EVERYWHERE}, {}, "choose one with the serfmp.port label"),
        ({"80/tcp": EVERYWHERE}, {"serfmp.port": "http"}, "serfmp.port='http'"),
        ({"80/tcp": EVERYWHERE}, {"serfmp.port": "80", TRAEFIK_PORT: "81"}, "81/tcp is not published"),
        ({"80/tcp": EVERYWHERE}, {"serfmp.tag": "a"}, "unknown label serfmp.tag"),
        ({"80/tcp": EVERYWHERE}, {"serfmp.check": "health"}, "serfmp.check='health'"),
        ({"80/tcp": (Binding("::1", 80),)}, {}, "only on ::1"),
        (
            {"80/tcp": EVERYWHERE, "81/tcp": (Binding("127.0.0.1", 81),)},
            {"serfmp.port": "80", TRAEFIK_PORT: "81"},
            "only on 127.0.0.1",
        ),
    ],
)
def test_a_container_that_clients_would_not_reach_is_refused(bindings, labels, error):
    with pytest.raises(UserError, match=error):
        register(bindings, labels)
