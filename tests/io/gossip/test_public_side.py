"""An agent without a key, on a host with a private and a public address. All hosts are network namespaces."""

from collections import Counter

import pytest

from serfmp.config.settings import AgentConfig
from serfmp.io.gossip.refusals import AllowedSources
from serfmp.process.log import LimitedLog
from serfmp.wire.address import from_text
from tests.harness.routed_hosts import router, run_ip

pytestmark = [pytest.mark.integration, pytest.mark.root]

PRIVATE, CAMPUS, PUBLIC, PUBLIC_V6 = "10.0.0.2", "12.0.0.2", "11.0.0.2", "2a00::2"


@pytest.fixture(autouse=True)
def _two_sides():
    """Give this thread a private side, through which it also reaches `CAMPUS`, and a public side."""
    with router():
        run_ip("link add private up type veth peer name public", "link set public up")
        run_ip("address add 10.0.0.1/24 dev private", f"route add {CAMPUS} dev private src 10.0.0.1")
        run_ip("address add 11.0.0.1/24 dev public", "address add 2a00::1/64 dev public nodad")
        yield


def open_sources(lines, advertise="10.0.0.1", **settings):
    config = AgentConfig("n", advertise_address=from_text(advertise), **settings)
    return AllowedSources(config, LimitedLog(lambda _level, text: lines.append(text), lambda: 0.0), Counter())


def list_admitted(sources):
    return [host for host in (PRIVATE, CAMPUS, PUBLIC, PUBLIC_V6) if sources.contain(host)]


@pytest.mark.parametrize(
    ("settings", "admitted"),
    [
        ({}, [PRIVATE, CAMPUS]),
        ({"keys": (bytes(16),)}, [PRIVATE, CAMPUS, PUBLIC, PUBLIC_V6]),
        ({"advertise": "11.0.0.1"}, [PRIVATE, CAMPUS, PUBLIC, PUBLIC_V6]),
        ({"allowed_networks": ("10.0.0.0/8", "11.0.0.0/8")}, [PRIVATE, PUBLIC]),
    ],
)
def test_only_a_private_agent_without_a_key_or_a_list_ignores_its_public_side(settings, admitted):
    assert list_admitted(open_sources([], **settings)) == admitted


def test_the_public_side_opens_when_the_agent_itself_contacts_it():
    sources = open_sources(lines := [])
    sources.refuse("tcp", PUBLIC, 5000)
    assert (sources.may_contact(PRIVATE), sources.may_contact(CAMPUS)) == (True, True)
    assert list_admitted(sources) == [PRIVATE, CAMPUS]
    assert sources.may_contact(PUBLIC)
    assert list_admitted(sources) == [PRIVATE, CAMPUS, PUBLIC, PUBLIC_V6]
    assert ["closed on its public addresses" in lines[0], "open to public addresses" in lines[1]] == [True, True]
