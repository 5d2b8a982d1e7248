"""The configuration of services: both forms, and error messages."""

import msgspec
import pytest

from serfmp.errors import UserError
from serfmp.services.specs import CheckTiming, ServiceSpec, parse_services


@pytest.mark.parametrize(
    ("text", "check"),
    [("web:8080", {"tcp": True}), ("web:8080/", {"http": "/"}), ("web:8080/a:b?c=d", {"http": "/a:b?c=d"})],
)
def test_a_string_is_short_for_an_object(text, check):
    assert parse_services([text]) == parse_services([{"name": "web", "port": 8080, "check": check}])


def test_an_object_can_set_every_option_and_survives_a_frame():
    timing = {"every": "10s", "timeout": 3, "rise": 1, "fall": 5, "hold": 0}
    check = {"run": ["./ping", "-q"], "env": ["PATH"], "cwd": "/", **timing}
    plain, checked = specs = parse_services([{"name": "a", "port": 1}, {"name": "b", "port": 65535, "check": check}])
    assert plain == ServiceSpec("a", 1, None)
    assert (checked.check.text, checked.check.timing) == ("run ./ping -q", CheckTiming(10.0, 3.0, 1, 5, 0.0))
    policy = checked.check.handler.run
    assert (policy.timeout, policy.environment, policy.directory) == (3.0, ("PATH",), "/")
    assert msgspec.convert(msgspec.to_builtins(specs), tuple[ServiceSpec, ...]) == specs


@pytest.mark.parametrize(
    ("entry", "fault"),
    [
        ("web", "Invalid service 'web': write NAME:PORT"),
        ("web:http", "write NAME:PORT"),
        ("web:10.0.0.1:80", "write NAME:PORT"),
        ("web:80,db:5432", "write NAME:PORT"),
        ("web:0", "Invalid service 'web:0': port: 0 is not between 1 and 65535"),
        ("My_Web:80", "name: 'My_Web' is no DNS label (did you mean my-web?)"),
        ("web:80/a b", "http: the path contains ' '"),
        ({"name": "web"}, "services[0]: the key 'port' is missing"),
        ({"name": "web", "port": "80"}, "services[0].port: a whole number is expected, not '80'"),
        ({"name": "web", "port": 80, "checks": {}}, "services[0].checks: unknown key (did you mean check?)"),
        (8080, "services[0]: an object is expected, not a number"),
    ],
)
def test_a_mistake_in_a_service_is_reported_with_its_place(entry, fault):
    with pytest.raises(UserError) as caught:
        parse_services([entry])
    assert fault in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("check", "fault"),
    [
        ({}, ": a check needs exactly one of the keys http, tcp, run, python, and has none"),
        (
            {"http": "/", "tcp": True},
            ": a check needs exactly one of the keys http, tcp, run, python, and has http and tcp",
        ),
        ({"http": "http://localhost/health"}, ".http: a path such as '/health' is expected"),
        ({"http": "/a\r\nHost: other"}, ".http: the path contains '\\r'"),
        ({"tcp": "localhost:80"}, ".tcp: true is expected, not 'localhost:80'"),
        ({"tcp": False}, ".tcp: true is expected; for a service without a check"),
        ({"tcp": True, "cwd": "/"}, ".cwd: only a check with 'run' or 'python' has this key"),
        ({"tcp": True, "interval": "1s"}, ".interval: unknown key; known are http, tcp, run, python, every"),
        ({"tcp": True, "timeout": 0}, ".timeout: 0 is below the minimum of 100ms"),
        ({"tcp": True, "every": "5"}, ".every: time: missing unit"),
        ({"tcp": True, "fall": 0}, ".fall: 0 is not between 1 and 100"),
    ],
)
def test_a_mistake_in_a_check_is_reported_with_its_place(check, fault):
    with pytest.raises(UserError) as caught:
        parse_services([{"name": "web", "port": 80, "check": check}])
    assert str(caught.value).startswith(f"services[0].check{fault}")


def test_all_mistakes_are_reported_together():
    with pytest.raises(UserError) as caught:
        parse_services(["web:80", {"name": "-", "port": 70000}, {"name": "web", "port": 81}])
    places = [line.partition(":")[0] for line in str(caught.value).splitlines()]
    assert places == ["services[1].name", "services[1].port", "services"]
