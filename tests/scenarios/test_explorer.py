"""No single fault breaks a rule of the explorer, except as the manual describes it."""

import json
from pathlib import Path

import pytest

from tests.simulator.explorer.__main__ import main, search
from tests.simulator.explorer.accepted import LIMITS, find_limit
from tests.simulator.explorer.history import History
from tests.simulator.explorer.setups import (
    FOLLOW_ADVICE,
    Complication,
    Fault,
    Incident,
    Layout,
    Recovery,
    Release,
    Setup,
)
from tests.simulator.explorer.suites import SUITES, explore

PAGES = [Path(__file__).parents[2] / "docs" / part / "rollouts.md" for part in ("reference", "internals")]
MANUAL = " ".join(word for page in PAGES for word in page.read_text().split())
KEEP = "-service -drain -keep"

EXAMPLES = [
    (Setup("abl"), [Incident(4, Fault.FIREWALL, "b")]),
    (Setup("abl", False, "-tag", Release.CRASHES_EVERYWHERE, recoveries=(Recovery.FIX,), layout=Layout.EXPORTER), []),
    (Setup("abl", False, "-keep", Release.WORKS, Complication.ABORT, (Recovery.ADVICE,), layout=Layout.JOB), []),
    (Setup("abl", True, "-tag", Release.CRASHES_EVERYWHERE, recoveries=(Recovery.FIX,), layout=Layout.ROLES), []),
    (
        Setup(
            "abcl", False, "-tag", Release.CRASHES_EVERYWHERE, recoveries=(Recovery.FIX,), layout=Layout.WARNS_IF_DEAD
        ),
        [],
    ),
]
"""A history for each of the `LIMITS`."""


def require_no_violation(suite, setups):
    for setup in setups:
        stories = search(suite, 1, setup).stories
        assert not stories, "\n".join(next(iter(stories.values())))


@pytest.mark.long
def test_the_remedies_repair_a_pair_whose_application_registers_itself():
    setups = [one for one in SUITES["remedies"].setups if (one.fleet, one.registers, one.flags) == ("abl", True, KEEP)]
    assert len(setups) == 33
    require_no_violation("remedies", setups)


@pytest.mark.parametrize("place", FOLLOW_ADVICE)
def test_the_advice_repairs_a_pair_after_a_mistyped_rollback_and_a_hung_handler(place):
    setups = [
        Setup("abl", False, KEEP, recoveries=(Recovery.TYPO, place)),
        Setup("abl", release=Release.HANGS, recoveries=(place,)),
    ]
    require_no_violation("mistakes", setups)
    assert all("deploy ends as ok" in History(setup).story[-4] for setup in setups)


@pytest.mark.parametrize(
    ("release", "complication", "recoveries", "option"),
    [
        (Release.SERVER_DOWN, Complication.NONE, (Recovery.ROLLBACK, Recovery.LAST_OPTION), "'force': True"),
        (Release.WORKS, Complication.PATCH, (Recovery.FIRST_OPTION,), "Undrain"),
        (Release.WORKS, Complication.PAUSE, (Recovery.NEXT, Recovery.FIRST_OPTION), "Resume"),
        (Release.MISTYPED, Complication.NONE, (Recovery.NEXT, Recovery.SECOND_OPTION), "Abort"),
    ],
)
def test_the_option_of_a_refusal_is_taken_once(release, complication, recoveries, option):
    history = History(Setup("abl", False, KEEP, release, complication, recoveries))
    assert (history.violations, sum(option in line for line in history.story)) == (set(), 1), history.story


def test_a_mistyped_rollback_without_a_desired_release_names_those_that_the_hosts_know():
    story = History(Setup("abl", recoveries=(Recovery.TYPO, Recovery.COMMAND))).story
    assert sum("typo failed on a. Other hosts run new. Hosts previously ran good." in line for line in story) == 3


@pytest.mark.parametrize("flags", ["-service", "-service -drain"])
def test_a_command_that_resumes_after_a_peer_has_failed_spares_the_last_instance(flags):
    incidents = Incident(9, Fault.FAILING_CHECK, "b"), Incident(10, Fault.KILL_AND_RESUME)
    (history,) = explore(Setup("ab", False, flags), (), 2, incidents)
    assert not history.violations, history.story


@pytest.mark.parametrize(
    ("fleet", "incidents"),
    [
        ("ab", [Incident(4, Fault.KILL_AND_REPLACE), Incident(5, Fault.FAILING_CHECK, "b")]),
        ("ab", [Incident(9, Fault.FAILING_CHECK, "b"), Incident(10, Fault.KILL_AND_REPLACE)]),
        ("abl", [Incident(15, Fault.POWER_LOSS, "a"), Incident(16, Fault.ROLLBACK)]),
    ],
)
def test_a_host_that_a_replaced_rollout_has_just_released_counts_as_the_last_instance(fleet, incidents):
    history = History(Setup(fleet, True, "-service"), incidents)
    assert not history.violations, history.story


def test_a_rollout_is_not_running_just_because_a_host_that_has_left_said_so():
    incidents = Incident(26, Fault.KILL_AND_REPLACE), Incident(32, Fault.LEAVE, "b")
    history = History(Setup("abl", True, "-service"), incidents)
    assert not history.violations, history.story


@pytest.mark.parametrize(
    ("second", "advice"),
    [
        (Incident(62, Fault.HANGING_HANDLER, "b"), "follow doctor: good is being installed on b. Wait for it"),
        (Incident(72, Fault.POWER_LOSS, "a"), "follow -show: good failed on b. Fix the cause"),
    ],
)
def test_a_host_that_retries_a_failed_rollback_on_its_own_gets_advice(second, advice):
    setup = Setup("abl", False, KEEP, Release.DOES_NOT_START, recoveries=(Recovery.COMMAND,))
    history = History(setup, [Incident(42, Fault.FAILING_CHECK, "b"), second])
    assert (history.violations, advice in "".join(history.story)) == (set(), True), history.story


def test_a_host_that_failed_to_reinstall_its_release_still_knows_it_as_the_one_to_roll_back_to():
    incidents = Incident(4, Fault.FAILING_CHECK, "b"), Incident(25, Fault.LEAVE, "b")
    history = History(Setup(complication=Complication.UNDRAINED), incidents)
    assert (history.violations, "advice: serfmp rollout deploy good" in "".join(history.story)) == (set(), True)


def test_a_rollout_that_breaks_a_host_which_a_deploy_has_handed_over_reports_that_itself():
    incidents = Incident(21, Fault.OTHER_DRAIN, "a"), Incident(36, Fault.AGENT_RESTART, "a")
    history = History(Setup("abc", flags="-service -drain -parallel"), incidents)
    assert (history.violations, "config ends as failed" in "".join(history.story)) == (set(), True), history.story


def test_a_failed_rollback_needs_no_repeat_once_every_host_has_caught_up():
    setup = Setup("abl", False, KEEP, recoveries=(Recovery.TYPO, Recovery.DOCTOR))
    history = History(setup, [Incident(122, Fault.AGENT_RESTART, "b")])
    assert (history.violations, history.story[-2].strip().endswith("follow -show:")) == (set(), True), history.story


def test_a_rollback_is_not_repeated_while_a_host_does_not_respond():
    setup = Setup("abl", False, KEEP, recoveries=(Recovery.ROLLBACK, Recovery.LAST_OPTION))
    history = History(setup, [Incident(78, Fault.FAILING_CHECK, "a"), Incident(88, Fault.FIREWALL, "a")])
    assert (history.violations, sum("option: Line" in line for line in history.story)) == (set(), 1), history.story


SAMPLE = {
    *("remedies-0", "catch-up-0", "troubled-0", "troubled-4", "mistakes-0"),
    *("obstacles-0", "deploys-2", "deploys-5", "layouts-0", "defaults-0", "instances-0"),
}
"""The parts that each submission runs. The others check the same rules with other flags, releases and fleets."""


def list_parts():
    for name, suite in SUITES.items():
        size = 1 if suite.faults else 100
        for start in range(0, len(suite.setups), size):
            part = f"{name}-{start}"
            marks = [] if part in SAMPLE else [pytest.mark.release]
            yield pytest.param(name, suite.setups[start : start + size], id=part, marks=marks)


def test_the_sample_has_each_fault_of_the_other_parts():
    sampled = [part.values[0] for part in list_parts() if not part.marks]
    assert len(sampled) == len(SAMPLE)
    assert {fault for name in sampled for fault in SUITES[name].faults} == {
        fault for suite in SUITES.values() for fault in suite.faults
    }


@pytest.mark.long
@pytest.mark.parametrize(("suite", "setups"), list(list_parts()))
def test_no_single_fault_breaks_a_rule(suite, setups):
    require_no_violation(suite, setups)


@pytest.mark.parametrize(("limit", "example"), list(zip(LIMITS, EXAMPLES, strict=True)))
def test_each_accepted_violation_occurs_and_is_in_the_manual(limit, example):
    history = History(*example)
    assert {find_limit(history, violation) for violation in history.violations} == {limit}
    assert limit.sentence in MANUAL


@pytest.mark.parametrize(
    ("setup", "incidents"),
    [
        (Setup("abl", True, "-tag -drain", Release.DOES_NOT_START, recoveries=(Recovery.FIX,)), ()),
        (Setup("abl", True, "-tag", Release.CRASHES_ON_A, recoveries=(Recovery.FIX,)), ()),
        (Setup("abl", True, "-service -renew", Release.CRASHES_ON_A, recoveries=(Recovery.FIX,)), ()),
        (Setup("abl", False, "-service -renew", Release.MISTYPED), ()),
        (Setup("abl", False, KEEP, recoveries=(Recovery.ROLLBACK,)), [Incident(52, Fault.CRASH, "b")]),
        (Setup("abl", False, KEEP, recoveries=(Recovery.FIX,)), [Incident(52, Fault.CRASH_EVERYWHERE)]),
        (Setup("abl", False, KEEP, recoveries=(Recovery.TYPO, Recovery.SHOW)), [Incident(67, Fault.POWER_LOSS, "a")]),
    ],
    ids=str,
)
def test_a_pair_survives_a_crash_or_a_typo_around_a_deploy(setup, incidents):
    history = History(setup, incidents)
    assert history.violations == set(), history.story


@pytest.mark.parametrize("flags", [KEEP, "-tag -drain -keep"])
@pytest.mark.parametrize("release", [Release.DOES_NOT_START, Release.CRASHES_ON_A, Release.CRASHES_EVERYWHERE])
def test_a_rollback_needs_no_excuse_after_a_crash(release, flags):
    assert History(Setup("abl", True, flags, release, recoveries=(Recovery.ADVICE,))).violations == set()


def test_a_crashed_host_that_is_off_during_the_rollback_catches_up():
    history = History(
        Setup("abcl", True, KEEP, Release.CRASHES_ON_A, recoveries=(Recovery.ROLLBACK,)),
        [Incident(62, Fault.POWER_LOSS, "a")],
    )
    assert (history.violations, any("a is ok: catching up with good" in line for line in history.story)) == (
        set(),
        True,
    )


def test_the_rollback_of_a_deploy_that_left_a_stopped_application_alone_does_so_too():
    history = History(Setup("abcl", True, KEEP, Release.DOES_NOT_START, Complication.STOPPED, (Recovery.ADVICE,)))
    assert (history.violations, [line for line in history.story if " c is " in line]) == (set(), [])


def test_a_deploy_repairs_a_host_whose_application_a_patch_has_left_down():
    faults = [Incident(22, Fault.OTHER_ROLLOUT, "b"), Incident(45, Fault.AGENT_RESTART, "b")]
    history = History(Setup("abl", True), faults)
    assert (history.violations, any("b is interrupted: config" in line for line in history.story)) == (set(), True)


@pytest.mark.integration
def test_the_command_counts_the_histories_of_the_selected_setups(capsys):
    assert main(["catch-up", "-only=configured, -tag", "-json", "-jobs=1"]) == 0
    row = json.loads(capsys.readouterr().out)
    assert row == {"suite": "catch-up", "histories": 6, "accepted": 0, "violating": 0, "causes": {}}
