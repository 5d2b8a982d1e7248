"""The forms in which settings accept an address."""

import subprocess

import pytest

from serfmp.config.addresses import metrics_address, parse_address
from tests.harness.commands import SERFMP


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("fd00::5", ("fd00::5", 7946)),
        ("[fd00::5]", ("fd00::5", 7946)),
        ("[fd00::5]:80", ("fd00::5", 80)),
        ("fd00::5:80", ("fd00::5:80", 7946)),
        ("::", ("::", 7946)),
        ("10.0.0.5", ("10.0.0.5", 7946)),
        (":80", ("0.0.0.0", 80)),
    ],
)
def test_an_ipv6_address_needs_brackets_only_before_a_port(text, expected):
    assert parse_address("bind", text, 7946) == expected


@pytest.mark.parametrize(
    ("text", "expected"), [(":9464", "0.0.0.0:9464"), ("192.0.2.1:1", "192.0.2.1:1"), ("[::]:1", "[::]:1"), ("", "")]
)
def test_metrics_can_listen_on_any_address(text, expected):
    assert metrics_address(text) == expected


@pytest.mark.integration
@pytest.mark.parametrize(
    "last", ["-advertise=fd00::5", "-advertise=fd00::5:7946", "-bind=::1:7946", "-http-addr=::1:8500"]
)
def test_every_address_may_be_bare_unless_it_ends_with_its_usual_port(last):
    flags = ["-bind=::1", "-dns-addr=::1", "-http-addr=::1", "-retry-join=::1", last]
    done = subprocess.run([*SERFMP, "agent", "-check", *flags], capture_output=True, text=True, check=False)
    is_ambiguous = last.count(":") > 2
    assert (done.returncode, "is ambiguous; use [" in done.stdout) == (is_ambiguous, is_ambiguous)
