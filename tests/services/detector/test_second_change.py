"""How fast a host's second change spreads, in simulated time."""

from statistics import median

import pytest

from serfmp.model.registration_requests import RegisterRequest
from serfmp.model.services.registrations import parse_registration
from tests.services.detector.stage import start, states


def time_change(cluster, hosts, owner, name, after=None):
    """Register an instance, `after` seconds behind another one. Return the seconds until half of the hosts list it."""
    cluster.run(5.03)  # each round meets another phase of the gossip interval
    if after is not None:
        cluster.request(owner, RegisterRequest(parse_registration({"name": f"before-{name}", "port": 80})))
        cluster.run(after)
    begun = cluster.now
    cluster.request(owner, RegisterRequest(parse_registration({"name": name, "port": 80})))
    while 2 * sum(name in states(host, owner.name) for host in hosts) <= len(hosts):
        assert cluster.now < begun + 5
        cluster.run(0.002)
    return cluster.now - begun


@pytest.mark.parametrize("after", [0.01, 0.1, 0.5])
def test_a_second_change_spreads_as_fast_as_the_first(after):
    cluster, hosts = start(10)
    first = [time_change(cluster, hosts, host, "first") for host in hosts[:7]]
    second = [time_change(cluster, hosts, host, "second", after) for host in hosts[:7]]
    assert median(second) <= median(first) + 0.02
