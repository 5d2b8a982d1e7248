"""The same instances give the same answers as in Consul, in the fields that clients read."""

from collections import Counter
from urllib.parse import quote

import dns.message
import pytest

from serfmp.discovery.dns.zone import LOOPBACK_SIZE, Zone
from tests.discovery.catalogs import Reader, offer
from tests.harness import Endpoint, eventually
from tests.harness.consul import from_conda, send
from tests.harness.discovery import DEADLINE_S, ask_dns, http_get, own_network, running

pytestmark = [pytest.mark.integration, pytest.mark.root]

HTTP, DNS = Endpoint("127.0.0.1", 8500), Endpoint("127.0.0.1", 8600)
INSTANCES = [
    offer("a:1", "web", 80, "warning", tags=("Primary", "v1.2"), meta={"v": "1", "git-sha": "1f"}, weights=(5, 2)),
    offer("b", "web", 81, "passing", address="127.0.0.9", tags=("v1.2",), meta={"v": "2"}, weights=(7, 1)),
    offer("c", "web", 82, address="host.example", tagged_addresses={"grpc": ("127.0.0.8", 9)}),
    offer("d", "web", 83, "critical", tags=("down",)),
    offer("e", "Ext", 84, "passing", address="host.example"),
    offer("f", "six", 85, address="::1"),
]
FILTERS = [
    'Service.Meta.v == "1"',
    "Service.Meta.v != 1",
    'Service.Meta.x == ""',
    'Service.Meta["git-sha"] == `1f`',
    "Service.ID matches `^[ab]`",
    'Service.ID not matches "b"',
    '"Primary" in Service.Tags',
    "primary in Service.Tags",
    '"v1.2" not in Service.Tags',
    "Service.Tags contains down or Service.Port == 81 and Service.Meta.v == 1",
    "(Service.Tags contains down or Service.Port == 81) and not Service.Meta.v == 1",
    "Service.Tags is empty",
    "Service.Meta is not empty",
    "v in Service.Meta",
    '"host" in Service.Address',
    "Service.Weights.Passing == 5",
    "Service.TaggedAddresses.grpc.Port == 9",
    'Service.Kind != "connect-proxy"',
    "Checks.Status == warning",
    "Checks.Status != passing",
    "Node.Meta.role == web and Node.Node == n1",
]
TARGETS = [
    *(f"health/service/web?{query}" for query in ["", "passing", "tag=primary", "tag=v1.2&tag=Primary", "tag=none"]),
    *(f"health/service/web?node-meta={meta}" for meta in ["role:web", "role:db", "role"]),
    *(f"health/service/web?filter={quote(text)}" for text in FILTERS),
    *(f"health/{rest}" for rest in ["service/ext", "service/none", "checks/WEB", "node/n1", "node/none"]),
    *(f"health/state/{rest}" for rest in ["any", "warning", "critical", "any?filter=ServiceName==web"]),
    *(f"catalog/service/{rest}" for rest in ["web", "six", "web?tag=down", "web?filter=ServiceMeta.v==2"]),
    *(f"catalog/{rest}" for rest in ["services", "services?node-meta=role:db", "nodes", "nodes?filter=Node==n2"]),
    *(f"catalog/{route}/{node}" for route in ["node", "node-services"] for node in ["n1", "n1?filter=Port==81", "x"]),
]
NAMES = ["web.service", "web.service.dc1", "primary.web.service", "v1.2.web.service", "ext.service", "six.service"]
QUESTIONS = [
    *((name, kind) for name in NAMES for kind in ["A", "AAAA", "SRV"]),
    *((name, "SRV") for name in ["_web._tcp.service", "_web._primary.service.dc1", "_web._tcp", "_web._udp.service"]),
    *((name, "A") for name in ["n1.node.dc1", "7f000009.addr.dc1", "none.web.service"]),
    ("web.service", "ANY"),
]
# Consul answers these with the CNAME of one instance, which a cache would then also use for A.
QUESTIONS.remove(("web.service", "AAAA"))
QUESTIONS.remove(("web.service.dc1", "AAAA"))

READ = {
    *("Node", "Address", "Datacenter", "Meta", "NodeMeta", "Service", "Services", "Checks"),
    *("ID", "Tags", "Port", "Weights", "TaggedAddresses", "CheckID", "Name", "Status", "Notes", "Type"),
    *(f"Service{name}" for name in ["ID", "Name", "Tags", "Address", "Port", "Meta", "Weights", "TaggedAddresses"]),
}
CONSULS_OWN = {"consul", "consul-network-segment", "lan", "wan", "lan_ipv4", "wan_ipv4", "lan_ipv6", "wan_ipv6"}
"""Consul's own service, and the meta and tagged addresses that it adds."""


def normalize(value):
    """Return the fields that clients read, without empty ones, the IDs of nodes and the order of lists."""
    if isinstance(value, list):
        items = [item for item in value if not (isinstance(item, dict) and item.get("Service") == "consul")]
        return sorted(map(normalize, items), key=repr)
    if not isinstance(value, dict):
        return value
    fields = {key: normalize(item) for key, item in sorted(value.items()) if key not in CONSULS_OWN}
    if not {"Node", "ID"} & value.keys():
        return fields  # a map
    ignored = {"ID"} if "Datacenter" in value else set()
    return {key: item for key, item in fields.items() if item and key in READ - ignored}


def register(instance):
    one = instance.definition
    body = {
        "ID": one.id,
        "Name": one.name,
        "Port": one.port,
        "Address": one.address,
        "Tags": one.tags,
        "Meta": one.meta,
        "Weights": {"Passing": one.weights[0], "Warning": one.weights[1]},
        "TaggedAddresses": {key: {"Address": host, "Port": port} for key, (host, port) in one.tagged_addresses.items()},
        "Checks": [{"TTL": "1h", "Status": check.verdict} for check in instance.checks],
    }
    assert send(HTTP, "service/register", body).status == 200


def list_records(answer):
    """Return the code and the answers. Consul's targets have the name of the datacenter."""
    return answer.rcode(), sorted(one.to_text().replace(".dc1.", ".") for records in answer.answer for one in records)


def test_routes_and_names_agree_with_consul(tmp_path):
    program = from_conda("consul")
    reader = Reader()
    reader.add("n1", *INSTANCES, tags={"role": "web"})
    zone = Zone(reader.catalog, Counter(), "consul", 0, shows_tags=False)
    flags = "-dev", "-node=n1", "-bind=127.0.0.1", "-node-meta=role:web"
    with own_network(), running([program, "agent", *flags], tmp_path):
        options = {"ignoring": (OSError, AssertionError)}
        eventually(
            lambda: http_get(HTTP, "/v1/catalog/nodes?node-meta=role:web").json(), DEADLINE_S, "Consul", **options
        )
        for instance in INSTANCES:
            register(instance)
        expected = len(reader.get("health/state/any"))
        eventually(lambda: len(http_get(HTTP, "/v1/health/state/any").json()) == expected, DEADLINE_S, "the checks")
        eventually(lambda: http_get(HTTP, "/v1/catalog/service/six").json(), DEADLINE_S, "the last instance")
        theirs = {target: normalize(http_get(HTTP, f"/v1/{target}").json()) for target in TARGETS}
        their_records = {(name, kind): list_records(ask_dns(DNS, f"{name}.consul", kind)) for name, kind in QUESTIONS}
    for target, answer in theirs.items():
        assert normalize(reader.get(target)) == answer, target
    for (name, kind), records in their_records.items():
        wire = zone.answer(dns.message.make_query(f"{name}.consul", kind).to_wire(), LOOPBACK_SIZE)
        assert list_records(dns.message.from_wire(wire)) == records, (name, kind)
