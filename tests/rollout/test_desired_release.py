"""The record of a kept release, and when it is stored."""

import json

import pytest
from msgspec.structs import replace

from serfmp.cli.commands.rollout.advice import advise
from serfmp.doctor.finding import Status
from serfmp.doctor.rollouts import describe_failing, judge_release
from serfmp.errors import UserError
from serfmp.model.values import ValueEntry, validate_key
from serfmp.rollout.cluster import ClusterView, KnownMember
from serfmp.rollout.desired_release import (
    DesiredRelease,
    DesiredReport,
    encode_release,
    key_of,
    read_releases,
    report_on,
)
from serfmp.rollout.driver import procedures
from serfmp.rollout.driver.next_steps import advise_catch_up
from serfmp.rollout.driver.slot import advise_skip
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import HostState, LastRun, Reply, RunEntry, RunState, Standing
from serfmp.rollout.progress import ProblemKind
from tests.rollout.world import KEEP, Operator, fail_handlers, plan_for

RELEASE = DesiredRelease(name="deploy", payload=b"v2", id="0000000a", serial=7)
LATER_RUN = RunEntry(plan_for(Operator("a").world, 11).task, {RunState.OK: 1}, True)


def test_scripts_can_read_the_payload_of_a_desired_release():
    assert (key_of("deploy"), json.loads(encode_release(RELEASE))["payload"]) == ("serfmp/release/deploy", "v2")


@pytest.mark.parametrize("name", ["deploy", "a b", "..", "a/b", "-x", "ü\udcff", "x" * 64])
def test_any_name_and_payload_survive_the_value(name):
    release = replace(RELEASE, name=name, payload=b"\xff\0v2")
    validate_key(key_of(name))
    assert read_releases([ValueEntry(key_of(name), 1, "a", encode_release(release))]) == ({name: release}, [])


@pytest.mark.parametrize(
    ("changes", "is_default"),
    [({}, True), ({"drain": 2}, False), ({"gate": 0}, False), ({"service": ""}, False), ({"payload": ""}, False)],
)
def test_a_deploy_that_1_4_0_kept_without_a_drain_gets_the_default_one(changes, is_default):
    def read(fields):
        return read_releases([ValueEntry(key_of("deploy"), 1, "a", json.dumps(fields).encode())])[0]["deploy"]

    fields = json.loads(encode_release(replace(RELEASE, service="web", gate=120))) | changes
    assert not read(fields).is_drain_default  # an explicit -drain=0 of this version
    del fields["is_drain_default"]
    assert read(fields).is_drain_default is is_default


@pytest.mark.parametrize(
    "value",
    [b"v2", b"\xff", b"[]", b"{}", b"[" * 50_000]
    + [encode_release(replace(RELEASE, **wrong)) for wrong in ({"name": "other"}, {"nodes": ("(",)}, {"drain": -1})],
    ids=lambda value: str(len(value)),
)
def test_a_value_that_is_no_release_is_named_and_ignored(value):
    releases, (problem,) = read_releases([ValueEntry(key_of("deploy"), 1, "a", value)])
    assert (releases, "serfmp/release/deploy" in problem) == ({}, True)


@pytest.mark.parametrize(
    ("tags", "reply", "unaided", "state"),
    [
        ({"serfmp": "1"}, None, (), "unknown"),
        ({"serfmp": "1"}, Reply(), ("a",), "unknown"),
        ({}, None, (), "unable"),
        ({}, None, ("a",), "current"),
    ],
)
def test_a_host_that_does_not_say_where_it_stands_is_current_only_by_the_record(tags, reply, unaided, state):
    members = [KnownMember("a", "alive", tags), KnownMember("gone", "failed", tags)]
    report = report_on(replace(RELEASE, unaided=unaided), members, {"a": reply} if reply else {})
    assert ({node: one.state for node, one in report.hosts.items()}, report.is_complete) == (
        {"a": state},
        state == "current",
    )


@pytest.mark.parametrize("flag", ["reboot", "restart"])
def test_keep_is_refused_if_the_handler_ends_the_agent(flag):
    with pytest.raises(UserError, match=f"-keep cannot be used with -{flag}"):
        plan_for(Operator("a").world, 1, keep=True, **{flag: True})


def test_a_rollout_that_fails_or_is_aborted_in_its_last_run_stores_nothing():
    operator = Operator("ab")
    fail_handlers(operator.nodes["b"])
    failed = operator.roll(**KEEP)
    assert (failed.outcome, failed.status) == ("failed", "stopped")
    progress = operator.begin(nodes=["a"], keep=True, gate=0, replace=True)
    driver = operator.command
    operator.wait(lambda: operator.world.truth(progress.plan.task.id, "a").is_in_handler)
    operator.launch(progress.plan, lambda other, _host: procedures.abort(other))
    operator.wait(lambda: not driver.is_up)
    assert (progress.report().outcome, operator.desired()) == ("unfinished", None)


def test_a_write_that_is_not_verified_leaves_the_rollout_open_for_a_resume():
    operator = Operator("ab")
    progress = operator.begin(**KEEP)
    operator.command.keep = lambda _progress: (ProblemKind.NONE, "b did not confirm the write")
    report = operator.finish(progress)
    assert (report.outcome, report.status, operator.listed()) == ("unfinished", "stopped", "stopped")
    assert (operator.resume(report).outcome, operator.desired().id, operator.started()) == ("ok", "00000001", "ab")


def test_a_clock_that_was_set_back_does_not_make_a_release_older():
    operator = Operator("ab")
    operator.roll(**KEEP)
    first = operator.desired()
    progress = operator.begin(**KEEP)
    operator.command.wall_offset = 1e6
    operator.finish(progress)
    assert operator.desired().serial > first.serial


def test_an_agent_in_doubt_does_not_say_that_all_hosts_have_the_release():
    assert [report_on(RELEASE, [], {}, doubt).is_complete for doubt in ("", "it may be cut off")] == [True, False]


@pytest.mark.parametrize("state", HostState)
def test_the_doctor_warns_of_exactly_the_hosts_that_fail_show(state):
    hosts = {node: Standing("deploy", RELEASE.id, one) for node, one in (("a", HostState.CURRENT), ("b", state))}
    report = DesiredReport(RELEASE, hosts)
    assert (judge_release(report)[0] is Status.OK) == report.is_complete == (state in {"current", "later", "skipped"})


@pytest.mark.parametrize(
    ("state", "step"), [(HostState.RUNNING, "Wait for it"), (HostState.FAILED, "Fix the cause")], ids=str
)
def test_the_doctor_and_show_give_the_same_advice_for_a_host_that_catches_up(state, step):
    report = DesiredReport(RELEASE, {"b": Standing("deploy", RELEASE.id, state)})
    (statement, _), (_, output) = advise_catch_up(report)
    assert (f"on b. {step}" in statement, output) == (True, "serfmp rollout -show deploy -output b")
    assert judge_release(report)[2].startswith(statement)


@pytest.mark.parametrize("state", [HostState.WAITING, HostState.UNKNOWN, HostState.UNABLE])
def test_the_doctor_asks_for_a_handler_only_where_one_is_missing(state):
    report = DesiredReport(RELEASE, {"b": Standing("deploy", RELEASE.id, state)})
    assert ("add the handler" in judge_release(report)[2]) == (state is HostState.UNABLE)


def test_a_host_that_is_catching_up_does_not_hide_one_that_lacks_the_handler():
    states = {"a": HostState.RUNNING, "b": HostState.UNABLE}
    report = DesiredReport(RELEASE, {node: Standing("deploy", RELEASE.id, state) for node, state in states.items()})
    assert all(step in judge_release(report)[2] for step in ("Wait for it", "add the handler"))


@pytest.mark.parametrize(("begun", "has_output"), [("0000000b", False), ("0000000c", True)])
def test_the_output_of_an_attempt_is_offered_only_once_its_handler_has_begun(begun, has_output):
    hosts = {"b": Standing("deploy", RELEASE.id, HostState.RUNNING, run="0000000c")}
    report = DesiredReport(RELEASE, hosts, last_runs={"b": LastRun("deploy", begun, b"v1", RunState.RUNNING)})
    assert any("-output b" in command for _, command in advise_catch_up(report)) == has_output


@pytest.mark.parametrize("keep", [False, True])
def test_skipping_a_host_that_is_not_ready_is_advised_only_without_keep(keep):
    operator = Operator("ab")
    operator.nodes["a"].check_handler = lambda _name: None
    advice = operator.roll(name="new", keep=keep).problems[-1]
    assert ("-skip=b" in advice, "finish setting up b" in advice) == (not keep, keep)


@pytest.mark.parametrize("keep", [False, True])
def test_advice_to_skip_a_failed_host_names_its_price(keep):
    operator = Operator("ab")
    fail_handlers(operator.nodes["a"])
    report = operator.roll(keep=keep)
    advice = advise(report, is_resume=False, skip=(), force=False)
    (purpose,) = [purpose for purpose, command in advice if "-skip=a" in command]
    assert ("do not catch up" in purpose) is keep
    assert ("do not catch up" in advise_skip(RolloutProgress(report.plan), ["a"])) is keep


@pytest.mark.parametrize(
    ("payload", "state", "idle", "status"),
    [
        (b"v1", "ok", "", "warning"),
        (b"v1", "ok", "b", "ok"),
        (b"v2", "ok", "", "ok"),
        (b"v2", "unhealthy", "", "ok"),
        (b"v2", "failed", "", "warning"),
        (b"v2", "interrupted", "", "warning"),
        (b"v2", "interrupted", "b", "ok"),
    ],
)
def test_the_doctor_warns_of_a_skipped_host_only_while_it_serves_without_the_release(payload, state, idle, status):
    hosts = {"a": Standing("deploy", RELEASE.id, HostState.CURRENT), "b": Standing("deploy", "", HostState.SKIPPED)}
    runs = {"b": LastRun("deploy", "00000001", payload, RunState(state))}
    found, seen, _ = judge_release(DesiredReport(RELEASE, hosts, "", runs, frozenset(idle)))
    verb = "last attempted" if state in {"failed", "interrupted"} else "is running"
    assert (found.value, f"{verb} {payload.decode()}" in seen) == (status, True)


@pytest.mark.parametrize(
    ("tag", "changes", "is_suggested"),
    [("80:down", {}, True), ("80", {}, False), ("80:out", {}, False), ("80:down", {"undoes_previous": True}, False)],
)
def test_doctor_suggests_the_previous_release_for_a_host_that_fails_with_the_desired_one(tag, changes, is_suggested):
    release = replace(RELEASE, previous=b"v1", **changes)
    report = DesiredReport(release, {"a": Standing("deploy", release.id, HostState.CURRENT)})
    found = describe_failing(report, ClusterView([KnownMember("a", "alive", {"svc.web": tag})]))
    assert [advice.partition("roll back with ")[2] for _, advice in found] == [
        "serfmp rollout deploy v1 -rollback"
    ] * is_suggested
