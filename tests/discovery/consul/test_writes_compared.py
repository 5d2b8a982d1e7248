"""The same requests below /v1/agent/ get the same answers from the real Consul and from our agent."""

import json

import pytest

from tests.harness import Endpoint, eventually
from tests.harness.consul import from_conda, real_consul, send
from tests.harness.discovery import DEADLINE_S, http_get, own_network

pytestmark = [pytest.mark.integration, pytest.mark.root]

TTL = {"TTL": "10m"}
CLOSED_PORT = {"TCP": "127.0.0.1:1", "Interval": "10m"}

WRITES = [
    ("service/register", {"Name": "bare"}),
    ("service/register", {"name": "Web", "id": "w:1/a", "port": 80, "tags": ["b", "a"], "check": {"ttl": "10m"}}),
    ("check/warn/service:w:1/a?note=slow+today", None),
    ("service/register", {"Name": "Web", "ID": "w:2", "Meta": {"v": "2"}, "Tags": None, "Check": {}, "Checks": None}),
    ("check/pass/service%3Aw%3A1%2Fa", None),
    ("service/register", {"Name": "db", "Address": "db.example", "Weights": {"Passing": 3}, "Checks": [TTL, TTL]}),
    ("check/update/service:db:2", {"Status": "warning", "Output": "two\nlines"}),
    ("check/pass/service:db:1", None),
    ("check/fail/service:db:1?note=down", None),
    ("check/register", {"Name": "a name", "ServiceID": "db", "Notes": "n", "Status": "passing", **TTL}),
    ("check/register", {"ID": "port", "Name": "tcp", "ServiceID": "bare", **CLOSED_PORT}),
    ("service/register", {"Name": "db", "Port": 5432}),
    ("check/deregister/service:db:1", None),
    ("service/maintenance/db?enable=True&reason=disk", None),
    ("service/maintenance/db?enable=false", None),
    ("service/maintenance/db?enable=true&reason=again", None),
    ("check/deregister/_service_maintenance:db", None),
    ("service/register?replace-existing-checks=true", {"Name": "db", "Check": {"TTL": 600 * 10**9}}),
    ("service/register", {"Name": "rpc", "TaggedAddresses": {"grpc": {"Address": "grpc://h:9?a=b", "Port": 9}}}),
    ("service/deregister/w:1/a", None),
    # Nothing below changes anything.
    ("service/deregister/unknown", None),
    ("check/deregister/unknown", None),
    ("check/pass/unknown", None),
    ("check/pass/port", None),
    ("check/update/unknown", {"Status": "passing"}),
    ("check/update/service:db", {"Status": "good"}),
    ("service/maintenance/unknown?enable=true", None),
    ("service/maintenance/db", None),
    ("check/register", {"Name": "c", "ServiceID": "unknown", **TTL}),
    ("check/register", {"ServiceID": "db", **TTL}),
    ("service/register", None),
    ("service/register", {}),
    ("service/register", {"Name": "c", "Unknown": 1}),
    ("service/register", {"Name": "c", "Check": {"TCP": "127.0.0.1:1"}}),
    ("service/register", {"Name": "c", "Check": {"DeregisterCriticalServiceAfter": "1m"}}),
]

SERVICE_FIELDS = ("ID", "Service", "Tags", "Meta", "Port", "Address", "Weights", "TaggedAddresses")
CHECK_FIELDS = ("Node", "CheckID", "Name", "Status", "Notes", "Output", "ServiceID", "ServiceName", "Type")


def select(fields, names):
    """Return the fields that clients read. They take a missing one for an empty one."""
    return {name: fields[name] for name in names if fields.get(name)}


def read_state(address):
    services = http_get(address, "/v1/agent/services").json()
    checks = http_get(address, "/v1/agent/checks").json()
    checks.get("port", {}).pop("Output", None)  # the text of a refused connection
    one = http_get(address, "/v1/agent/service/db")
    return {
        "services": {id: select(fields, SERVICE_FIELDS) for id, fields in services.items()},
        "checks": {id: select(fields, CHECK_FIELDS) for id, fields in checks.items()},
        "one": select(json.loads(one.body), SERVICE_FIELDS) if one.status == 200 else one.status,
        "health": [http_get(address, f"/v1/agent/health/service/{path}").status for path in ("id/db", "name/db")],
    }


def read_catalog(address):
    """Return the checks of each instance in the catalog, which Consul fills a moment after a write."""
    names = set(http_get(address, "/v1/catalog/services").json()) - {"consul"}
    return {
        entry["Service"]["ID"]: {check["CheckID"]: check["Status"] for check in entry["Checks"]}
        for name in names
        for entry in http_get(address, f"/v1/health/service/{name}").json()
    }


def test_each_write_has_the_status_and_the_effect_that_it_has_in_consul(launch, tmp_path):
    program, ours = from_conda("consul"), Endpoint("127.0.0.1", 8501)
    with own_network(), real_consul(program, "n1", tmp_path) as theirs:
        launch.serfmp("n1", extra=["-registration", f"-state-dir={tmp_path}/state", f"-http-addr={ours}"])
        for path, body in WRITES:
            status, at_once = send(ours, path, body).status, read_catalog(ours)
            assert status == send(theirs, path, body).status, (path, body)
            eventually(lambda wanted=at_once: read_catalog(theirs) == wanted, DEADLINE_S, f"Consul has {at_once}")
            assert read_state(ours) == read_state(theirs), (path, body)
        assert read_state(ours)["services"].keys() == {"bare", "w:2", "db", "rpc"}
