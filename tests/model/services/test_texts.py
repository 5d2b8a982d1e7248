"""The words for results of checks and for drains."""

import pytest

from serfmp.model.check_status import CheckStatus
from serfmp.model.owned_tags import Drain
from serfmp.model.services.instances import Instance, ServiceState
from serfmp.model.services.texts import describe_check, describe_checks, describe_drains, nodes_to_ask


def check(name="tcp", **fields):
    return CheckStatus("web", 80, name, **{"is_passing": False, "at": 1.0} | fields)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"at": 0.0}, "no result yet"),
        ({"is_passing": True}, "ok"),
        ({"is_passing": True, "error": "refused", "failures": 1}, "refused"),
        ({"error": "refused", "failures": 3}, "refused (3 times in a row)"),
        ({"held_for": 0.2}, "ok, but held down for 1 s, because it is flapping"),
        ({}, "ok, but needs more consecutive passes"),
    ],
)
def test_only_a_passing_check_with_a_good_result_is_plainly_ok(fields, text):
    assert describe_check(check(**fields)) == text


def test_of_several_checks_only_those_that_are_not_ok_are_named():
    good = check(is_passing=True)
    assert describe_checks([good, check("http /", error="status 500")]) == "http /: status 500"
    assert (describe_checks([good, good]), describe_checks([])) == ("ok", "")


def test_a_service_is_explained_by_its_own_drains_and_those_of_the_node():
    drains = [Drain("", "disk", 1.0), Drain("rollout", "", 1.0, "db")]
    assert describe_drains(drains, "web") == "drained: disk"
    assert describe_drains(drains, "db") == "drained: disk; drained by a rollout"
    assert describe_drains(drains) == "drained: disk; drained for db by a rollout"
    by_rollout = Drain(owner="rollout deploy", reason="rollout 443c17bb", since=0.0)
    assert describe_drains([by_rollout]) == "drained by rollout 443c17bb of deploy"


def test_failing_nodes_are_asked_before_drained_ones_and_each_once():
    states = [("a", "draining"), ("b", "passing"), ("c", "unreachable"), ("d", "failing"), ("d", "draining")]
    assert nodes_to_ask(Instance("web", node, "", 80, ServiceState(state)) for node, state in states) == ["d", "a"]
