"""Which release a suggested rollback goes to."""

import pytest
from msgspec.structs import replace

from serfmp.rollout.desired_release import DesiredRelease
from serfmp.rollout.driver.remedies import needs_remedy, undo
from serfmp.rollout.messages import LastRun, NodeStatus, RunState
from serfmp.rollout.progress import RolloutOutcome, RolloutReport
from tests.rollout.world import make_world, plan_for

V1 = DesiredRelease(name="deploy", payload=b"v1", id="0000000a", serial=7)


def ran(payload, previous=b"", *, is_rejected=False):
    return LastRun("deploy", "0000000b", payload, RunState.OK, is_rejected, previous)


@pytest.mark.parametrize(
    ("desired", "runs", "suggested"),
    [
        (None, [ran(b"bad")], []),
        (V1, [], [b"v1"]),
        (None, [replace(ran(b"v1", b"v0", is_rejected=True), state=RunState.FAILED, repeated=b"v1")], [b"v1"]),
        (V1, [ran(b"bad", b"v2"), ran(b"v2"), ran(b"v1")], [b"v2", b"v1"]),
        (V1, [ran(b"v2"), ran(b"v1")], [b"v1"]),
        (None, [ran(b"aborted", b"v1", is_rejected=True)], [b"v1"]),
        (replace(V1, payload=b"bad", previous=b"v1"), [ran(b"bad")], [b"v1"]),
        (replace(V1, payload=b"bad", previous=b"worse", undoes_previous=True), [ran(b"bad", b"worse")], []),
    ],
)
def test_a_rollback_goes_to_what_most_hosts_ran_and_never_to_a_rejected_release(desired, runs, suggested):
    plan = plan_for(make_world("abc"), 1, payload=b"bad")
    assert [one.payload for one in undo(plan, desired, dict(zip("abc", runs, strict=False)))] == suggested


@pytest.mark.parametrize(
    ("skipped", "given_up", "is_advised"),
    [((), (), True), (("b",), (), True), (("a",), (), False), (("a",), ("a",), True)],
)
def test_a_rollback_is_advised_for_a_hung_deploy_only_if_it_would_reach_that_host(skipped, given_up, is_advised):
    plan = plan_for(make_world("ab"), 1, payload=b"v0", keep=True, timeout=3)
    nodes = {"a": NodeStatus(state=RunState.RUNNING, seconds=60), "b": NodeStatus(state=RunState.WAITING)}
    report = RolloutReport(plan, RolloutOutcome.UNFINISHED, nodes, (), is_ended=True)
    assert needs_remedy(report, replace(V1, skipped=skipped, given_up=given_up)) == is_advised
