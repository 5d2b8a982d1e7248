"""Whatever text the core accepts from a client, it can store and restore."""

from contextlib import suppress
from random import Random

import pytest

from serfmp.errors import UserError
from serfmp.model import requests
from serfmp.model.definitions import ServiceDefinition, Verdict
from serfmp.model.registration_requests import AddCheckRequest, HeartbeatRequest, MaintenanceRequest, RegisterRequest
from serfmp.model.services.registrations import parse_check, parse_registration
from serfmp.process import table
from serfmp.process.packing import pack
from tests.services.detector.stage import instances, register, start


def registration(**keys):
    return RegisterRequest(parse_registration({"name": "db", "port": 1, **keys}))


def added_check(**keys):
    return AddCheckRequest("web", parse_check(keys, ServiceDefinition("web", "web", port=80), "added", None))


REQUESTS = {
    "heartbeat": lambda text: HeartbeatRequest("service:web", Verdict.WARNING, text),
    "maintenance": lambda text: MaintenanceRequest("web", text),
    "drain": lambda text: requests.DrainRequest(True, text),
    "tag": lambda text: requests.TagsRequest({text: text}, ()),
    "event": lambda text: requests.EventRequest(text, b"", True),
    "query": lambda text: requests.QueryRequest(text, b"", (text,), {text: "a"}, True, 0, 1.0),
    "force-leave": lambda text: requests.ForceLeaveRequest(text, True),
    "key": lambda text: requests.SetValueRequest(text, b"1"),
    "writer": lambda text: requests.SetValueRequest("key", b"1", text),
    "address": lambda text: registration(address=text),
    "tagged address": lambda text: registration(tagged_addresses={"wan": {"address": text, "port": 1}}),
    "service tag": lambda text: registration(tags=[text]),
    "meta": lambda text: registration(meta={"key": text}),
    **{key: lambda text, key=key: registration(**{key: text}) for key in ("name", "id")},
    **{f"check {key}": lambda text, key=key: added_check(ttl="1h", **{key: text}) for key in ("id", "name", "notes")},
    "check path": lambda text: added_check(http=f"/{text}"),
    "check header": lambda text: added_check(http="/", headers={"A": text}),
    "check server name": lambda text: added_check(http="https://localhost/", tls_server_name=text),
}

PIECES = (b"a", b"Z9", b" ", b"\n", b"\0", b"/", b":", b"\xc3", b"\xa9", b"\xed\xa0\x80", "é€😀".encode(), b"x" * 1023)


def make_texts(rng):
    """Yield texts as RPC and HTTP pass them on: bytes that are not UTF-8 become surrogates."""
    for data in b"caf\xe9", *(b"".join(rng.choices(PIECES, k=rng.randrange(4))) for _ in range(3)):
        yield data.decode(errors="surrogateescape")


@pytest.mark.parametrize("kind", REQUESTS)
def test_an_accepted_text_survives_restarts_of_the_detector_and_the_agent(kind):
    cluster, (host,) = start(1, orchestration=True)
    assert not register(cluster, host, check={"ttl": "1h"})

    def read_state():
        cluster.run(2)
        return instances(host, host.name)

    for text in make_texts(Random(kind)):
        with suppress(UserError):  # the process that parses it has rejected it
            cluster.request(host, REQUESTS[kind](text))
        before = read_state()
        host.saved = {key: table._unpack(pack(value)) for key, value in host.saved.items()}  # as in shared memory
        cluster.kill(host)
        assert read_state() == before
        cluster.crash(host)
        cluster.replace_agent(host)
        assert read_state() == before
