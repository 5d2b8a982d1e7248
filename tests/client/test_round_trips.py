"""Round-trip times to many members."""

import pytest

from serfmp.client import Client
from serfmp.client.round_trips import NODES_PER_REQUEST, ask_round_trips
from tests.harness import eventually


@pytest.mark.integration
def test_an_agent_lists_the_estimates_that_it_has(launch):
    one = launch.serfmp("one")
    launch.serfmp("two", join=[one])
    with Client(str(one.options.rpc)) as client:
        eventually(lambda: client.coordinate("two"), 60, "the coordinate has arrived")
        found = ask_round_trips(client, "one", [*map(str, range(3 * NODES_PER_REQUEST)), "two"])
    assert {node: seconds > 0 for node, seconds in found.items()} == {"one": False, "two": True}


@pytest.mark.integration
@pytest.mark.interop
def test_serf_does_not_list_them_and_stays_connected(launch):
    with Client(str(launch.serf("one").options.rpc)) as client:
        assert ask_round_trips(client, "one", ["one"]) is None
        assert (client.coordinate("one") is not None, client.connections) == (True, 1)
