"""`watch_service` and `owner`."""

import json
from collections import Counter

import pytest

from serfmp.client import AgentError, ArgumentError, Instance, ServiceState, UnsureError
from serfmp.client.service_watch import choose_owner
from serfmp.services.rpc.watches import NODES_PER_STEP
from tests.harness import eventually
from tests.harness.registering import DEADLINE_S, connect, restart, start_registry, states, wait_states
from tests.harness.web_farm import announce

KEYS = [f"customer-{number}" for number in range(2000)]


def instance(node, id="web", state=ServiceState.PASSING):
    return Instance("web", node, "127.0.0.1", 80, state, id=id)


def owners(instances):
    return {key: choose_owner(instances, key).key for key in KEYS}


def test_keys_spread_evenly_and_move_only_from_an_instance_that_ends():
    instances = [instance(node, id) for node in "ab" for id in "xy"]
    before = owners(instances)
    assert owners(instances[::-1]) == before
    assert all(400 < count < 600 for count in Counter(before.values()).values())
    after = owners([instance("a", "x", ServiceState.FAILING), instance("a", "y", ServiceState.WARNING), *instances[2:]])
    assert {before[key] for key in KEYS if before[key] != after[key]} == {("web", "a", "x")}
    assert ("web", "a", "x") not in after.values()


def test_the_owner_is_that_of_the_documented_hash():
    # For each node and key: printf 'a\0web\0one' | sha256sum
    instances = [instance(node) for node in "abc"]
    assert [choose_owner(instances, key).node for key in ("one", "two", b"three", "four")] == list("cbbb")
    assert choose_owner([], "one") is None
    with pytest.raises(ArgumentError, match="not int"):
        choose_owner(instances, 17)


@pytest.mark.integration
def test_an_unknown_list_is_never_empty_and_a_known_one_outlasts_the_agent(launch):
    reader = launch.serfmp("b")
    with connect(reader) as client:
        with pytest.raises(AgentError, match="invalid service name"):
            client.watch_service("a b")
        watch, nothing = client.watch_service("web"), client.watch_service("nothing")
        for read in len, list, bool, lambda watch: watch.owner("key"):
            with pytest.raises(UnsureError, match="has just started"):
                read(watch)

        owner = start_registry(launch, "a", join=[reader], tags={"svc.web": "80"})
        with connect(owner) as other:
            other.register_service({"name": "web", "id": "second", "meta": {"version": "1"}})
            both = {"second": "passing", "web": "passing"}
            wait_states(watch, both)
            wait_states(nothing, {})
            assert watch.wait(0)
            other.register_service({"name": "web", "id": "second", "meta": {"version": "2"}})
            assert watch.wait(DEADLINE_S)
            assert watch.instances[0].meta == {"version": "2"}

        owner.kill()
        reader.kill()
        eventually(lambda: "not connected" in watch.doubt and nothing.doubt, DEADLINE_S, "the loss is shown")
        assert states(watch) == both
        with pytest.raises(UnsureError, match="not connected"):
            list(nothing)
        restart(launch, reader)
        eventually(lambda: "just started" in watch.doubt, DEADLINE_S, "the watch has reached the new agent")
        assert states(watch) == both
    assert (watch.wait(), watch.doubt) == (False, "the watch is closed")


@pytest.mark.integration
@pytest.mark.parametrize("is_drained", [False, True])
def test_a_watch_gives_up_an_instance_for_an_unknown_answer_only_if_it_is_drained(launch, tmp_path, is_drained):
    healthy, file = tmp_path / "healthy", tmp_path / "web.json"
    healthy.touch()
    file.write_text(json.dumps({"services": [{"name": "web", "port": 80, "check": {"run": f"test -e {healthy}"}}]}))
    # The seed never answers, so the agent cannot rule out other instances.
    extra = [f"-config-file={file}", f"-state-dir={tmp_path}/state", "-retry-join=127.0.0.1:1"]
    agent = launch.serfmp("a", extra=extra)
    with connect(agent) as client:
        watch = client.watch_service("web", passing=False)
        eventually(lambda: states(watch) == {"web": "passing"}, DEADLINE_S, "it passes", ignoring=(UnsureError,))
        agent.kill()
        eventually(lambda: "not connected" in watch.doubt, DEADLINE_S, "the loss is shown")
        healthy.unlink()
        agent = launch.serfmp("a", extra=extra, bind=agent.bind, rpc=agent.options.rpc)
        eventually(lambda: "not connected" not in watch.doubt, DEADLINE_S, "the watch has reached the new agent")
        assert (states(watch), watch.freshness) == ({"web": "passing"}, "last-known")
        with connect(agent) as operator:
            if is_drained:
                operator.drain()
            else:
                agent.join(launch.serfmp("b"))
        expected = {"web": "draining" if is_drained else "failing"}
        eventually(lambda: states(watch) == expected, DEADLINE_S, "the watch follows the agent")


@pytest.mark.integration
@pytest.mark.linux
def test_the_first_list_of_a_large_cluster_is_whole(launch):
    agent = launch.serfmp("a", profile="wan")  # the invented members answer no ping
    count = 3 * NODES_PER_STEP
    announce(agent.bind, range(count))
    eventually(lambda: len(agent.members()) == count + 1, DEADLINE_S, "the members are known")
    with connect(agent) as client:
        assert len(client.watch_service("web")) == count


@pytest.mark.integration
@pytest.mark.release
def test_a_watch_keeps_the_last_list_of_an_agent_that_is_cut_off(launch):
    reader = launch.serfmp("b")
    others = [launch.serfmp(node, join=[reader], tags={"svc.web": "80"}) for node in "ac"]
    with connect(reader) as client:
        watch = client.watch_service("web")
        eventually(lambda: not watch.doubt and len(watch) == 2, DEADLINE_S, "both instances are known")
        for other in others:
            other.kill()
        reader.wait_statuses({"a": "failed", "b": "alive", "c": "failed"}, DEADLINE_S)
        eventually(lambda: watch.doubt, DEADLINE_S, "the doubt is shown")
        assert [one.node for one in watch] == [one.node for one in client.services("web", passing=True)] == ["a", "c"]
