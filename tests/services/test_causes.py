"""What a node reveals about its checks, and what it accepts from others."""

import math
import random

import msgspec
import pytest

from serfmp.model.check_status import Causes, CheckStatus
from serfmp.model.owned_tags import Drain
from serfmp.services.causes import RESPONSE_LIMIT, Audience, decode_causes, disclose, encode_causes


def failing(check="tcp", error="connection refused", service="web", **more):
    return CheckStatus(service, 80, check, is_passing=False, error=error, **more)


@pytest.mark.parametrize(
    ("check", "error", "shown"),
    [
        ("run ping -p SECRET", "exit status 3", "exit status 3"),
        ("run /SECRET", "fork/exec /SECRET: permission denied", "failed;"),
        ("python SECRET:ping", "ValueError: SECRET", "ValueError"),
        ("python checks:ping", "timed out after 5 s: SECRET", "timed out after 5 s"),
        ("http /health?token=SECRET", "HTTP status 503", "HTTP status 503"),
        ("http /", "HTTP status 404 after a redirect to /SECRET", "HTTP status 404 after a redirect"),
    ],
)
def test_without_a_key_only_the_agents_own_words_leave_the_node(check, error, shown):
    (sent,) = disclose([failing(check, error, output="SECRET")], "", Audience.ANY_HOST)
    assert sent.error.startswith(shown)
    assert "SECRET" not in repr(sent)


@pytest.mark.parametrize("check", ["run ping -p SECRET", "http /health?token=SECRET", "http https://a:SECRET@b/"])
def test_with_a_key_the_output_is_sent_but_no_password_of_the_configuration(check):
    (sent,) = disclose([failing(check, output="no disk")], "", Audience.KEY_HOLDER)
    assert (sent.output, "SECRET" in repr(sent)) == ("no disk", False)


def test_all_checks_of_a_failing_service_are_sent_and_none_of_another():
    checks = [
        failing(),
        CheckStatus("web", 80, "http /", True),
        CheckStatus("db", 1, "tcp", True),
        failing(service="x"),
    ]
    assert disclose(checks, "web", Audience.OWN_AGENT) == checks[:2]
    assert disclose(checks, "", Audience.OWN_AGENT) == [*checks[:2], checks[3]]


@pytest.mark.parametrize("count", [0, 1, 40, 1000])
def test_a_response_fits_its_limit_and_says_if_checks_are_missing(count):
    drains = [Drain(owner, "😀" * 1023 + "\udcff", 1.0) for owner in ("", "rollout")]
    encoded = encode_causes(Causes("\udcff", [failing(output="x" * 512)] * count, drains))
    received = decode_causes("one", encoded)
    assert len(encoded) <= RESPONSE_LIMIT
    assert (received.node, len(received.drains)) == ("one", 2)
    assert bool(received.error) == (len(received.checks) < count) == (count == 1000)


def test_an_invalid_response_is_an_error_of_its_node():
    for number in (math.nan, math.inf, -1.0, 1e300):
        encoded = msgspec.msgpack.encode(Causes("", [failing(held_for=number)]))
        assert decode_causes("one", encoded) == Causes("one", error="its response is invalid")
    rng, valid = random.Random(1), encode_causes(Causes("", [failing()], [Drain("", "disk", 1.0)]))
    for _ in range(2000):
        damaged = bytearray(valid)
        damaged[rng.randrange(len(valid))] = rng.randrange(256)
        assert decode_causes("one", bytes(damaged)).node == "one"


def test_checks_that_look_the_same_without_their_paths_get_their_places():
    sent = disclose([failing("http /a"), failing("tcp"), failing("http /b")], "", Audience.ANY_HOST)
    assert [check.check for check in sent] == ["http (check 1)", "tcp", "http (check 3)"]
