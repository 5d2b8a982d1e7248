"""The OpenAPI file, and a reader of `/events`."""

import contextlib
import http.client
import json

import yaml

from tests.harness.agents import ROOT
from tests.harness.discovery import DEADLINE_S

SPEC = yaml.safe_load((ROOT / "docs/reference/openapi.yaml").read_text())


def resolve(value):
    """Return a part of the OpenAPI file without references. Its objects allow no undocumented fields."""
    if isinstance(value, list):
        return list(map(resolve, value))
    if not isinstance(value, dict):
        return value
    if "$ref" in value:
        _, _, kind, name = value["$ref"].split("/")
        return resolve(SPEC["components"][kind][name])
    closed = {"additionalProperties": False} if "properties" in value else {}
    return closed | {key: resolve(item) for key, item in value.items()}


@contextlib.contextmanager
def follow(directory):
    """Yield an iterator over the kind and data of server-sent events."""

    def read(response):
        kind = ""
        for line in response:
            field, _, value = line.decode().rstrip("\n").partition(": ")
            if field == "event":
                kind = value
            elif field == "data":
                yield kind, json.loads(value)

    with contextlib.closing(http.client.HTTPConnection(directory.http.host, directory.http.port, DEADLINE_S)) as client:
        client.request("GET", "/events")
        with client.getresponse() as response:
            assert response.headers["Content-Type"] == "text/event-stream"
            yield read(response)
