"""No single host holds up a rollback, and a wrong version does not spread."""

from collections import Counter

import pytest
from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.rollout.driver import procedures, rollback
from serfmp.rollout.planning import RolloutOptions
from tests.scenarios.test_rollout_histories import compile_without_rule, remove_rule
from tests.simulator.invariants import BrokenError
from tests.simulator.rollbacks import RollbackHistory
from tests.simulator.rollouts import main
from tests.simulator.stuck_fleet import BAD, FAULTS, GOOD, Effect, StuckFleet

HOSTS = "abcdefgh"
TYPO = b"typo"
HUNDRED = [f"web{number:02}" for number in range(100)]
LARGE = [pytest.param(HUNDRED, "25%", id="100", marks=pytest.mark.long)]


def not_ok(report):
    return {node for node, status in report.nodes.items() if status.state != "ok"}


def stick(fleet, fault, name):
    FAULTS[fault](fleet, fleet.hosts[name])


def time_rollback(names, parallel, fault=""):
    """Return the simulated seconds until the hosts other than the first, which has the fault, serve the release."""
    fleet = StuckFleet(names, parallel=parallel)
    if fault:
        stick(fleet, fault, names[0])
    fleet.roll_back()
    return fleet.wait(lambda: fleet.serving(GOOD) >= set(names[bool(fault) :]))


@pytest.mark.parametrize(("names", "parallel"), [(HOSTS, 1), (HOSTS, "25%"), *LARGE])
@pytest.mark.long
def test_a_stuck_host_delays_the_others_by_at_most_a_half(names, parallel):
    limit = 1.5 * time_rollback(names, parallel)
    faults = ("patched", "hung", "full disk", "silent", "broken")
    assert [fault for fault in faults if time_rollback(names, parallel, fault) > limit] == []


def test_a_host_that_hangs_in_the_rollback_holds_up_the_others_only_briefly():
    assert time_rollback(HOSTS, 1, "hangs in the rollback") < time_rollback(HOSTS, 1) + rollback.PATIENCE


@pytest.mark.parametrize("fault", FAULTS)
def test_a_stuck_host_is_named_and_catches_up(fault):
    fleet = StuckFleet("abcd", timeout=100, gate=40)
    stick(fleet, fault, "c")
    report = fleet.finish(fleet.roll_back())
    assert (report.outcome, not_ok(report), report.is_ended) == ("failed", {"c"}, True)
    assert (report.is_kept, fleet.desired.payload, bool(report.nodes["c"].detail)) == (True, GOOD, True)
    fleet.hosts["c"].repair()
    fleet.wait(lambda: fleet.serving(GOOD) == set("abcd"), 900)


@pytest.mark.parametrize("fault", ["full disk", "frozen disk", "silent"])
def test_a_host_that_gets_stuck_after_its_claim_is_named(fault):
    fleet = StuckFleet("abcd", timeout=100)
    progress = fleet.roll_back()
    fleet.pass_time(2)
    stick(fleet, fault, "c")
    report = fleet.finish(progress)
    assert (report.outcome, not_ok(report), fleet.desired.payload) == ("failed", {"c"}, GOOD)


def test_a_host_that_has_just_died_is_down_and_not_stuck():
    fleet = StuckFleet("abcd")
    progress = fleet.roll_back()
    fleet.hosts["c"].crash()
    report = fleet.finish(progress)
    assert (report.outcome, report.absent) == ("ok", {"c": "failed"})


@pytest.mark.parametrize("names", ["ab", HOSTS])
@pytest.mark.parametrize("fault", ["patched", "hung", "full disk", "silent"])
def test_a_host_that_becomes_free_in_time_is_rolled_back(names, fault):
    fleet = StuckFleet(names)
    stick(fleet, fault, "b")
    fleet.world.scheduler.after(20, fleet.hosts["b"].repair)
    assert (fleet.finish(fleet.roll_back()).outcome, fleet.serving(GOOD)) == ("ok", set(names))


def test_hosts_in_the_replaced_handler_follow_as_soon_as_they_are_free():
    fleet = StuckFleet(HOSTS, parallel=2)
    fleet.let(b"worse", Effect.BREAKS)
    fleet.deploy(b"worse")
    fleet.pass_time(6)
    fleet.roll_back()
    assert fleet.wait(lambda: fleet.serving(GOOD) >= {"a", "b"}) < 25


def test_kill_terminates_the_hung_handler():
    fleet = StuckFleet(HOSTS)
    stick(fleet, "hung", "c")
    assert fleet.finish(fleet.roll_back(kill=True)).outcome == "ok"


def test_the_last_instance_waits_for_a_hung_patch_and_says_so():
    fleet = StuckFleet("ab")
    stick(fleet, "patched", "a")
    progress = fleet.roll_back()
    fleet.pass_time(30)
    (wait,) = progress.report().waits
    assert all(part in wait for part in ("up to 10m", "of 'patch'", "last passing instance", "-force")), wait
    assert (fleet.finish(progress).outcome, fleet.serving(BAD)) == ("unfinished", {"b"})


@pytest.mark.long
@pytest.mark.parametrize("parallel", [1, "100%"])
@pytest.mark.parametrize("effect", [Effect.FAILS, Effect.BREAKS, Effect.HANGS])
def test_a_typo_costs_two_hosts_however_often_it_is_repeated(effect, parallel):
    fleet = StuckFleet(HOSTS, timeout=60, gate=40)
    fleet.let(TYPO, effect)
    for _ in range(3):
        assert fleet.finish(fleet.roll_back(TYPO, parallel=parallel)).outcome != "ok"
        assert (fleet.serving(), fleet.desired.payload) == (set("cdefgh"), BAD)
    assert fleet.finish(fleet.roll_back(kill=True)).outcome == "ok"


@pytest.mark.parametrize("options", [{}, {"service": "", "drain": 0}])
def test_a_typo_spares_the_last_instance(options):
    fleet = StuckFleet("ab", nodes=["[ab]"], **options)
    fleet.let(TYPO, Effect.BREAKS)
    fleet.finish(fleet.roll_back(TYPO))
    assert (fleet.serving(), fleet.desired.payload) == ({"b"}, BAD)


@pytest.mark.parametrize(
    ("effect", "victims", "survivors"),
    [(Effect.CRASHES, HOSTS, "cdefgh"), (Effect.FAILS, "bcdefgh", "adefgh"), (Effect.RELAPSES, HOSTS, "efgh")],
)
def test_a_version_that_only_seems_to_work_does_not_become_desired(effect, victims, survivors):
    fleet = StuckFleet(HOSTS)
    fleet.let(GOOD, effect, victims)
    assert fleet.finish(fleet.roll_back()).outcome == "failed"
    fleet.pass_time(300)
    assert (fleet.serving() >= set(survivors), fleet.desired.payload) == (True, BAD)


@pytest.mark.parametrize(("size", "given", "outcome"), [(20, {}, BAD), (20, {"max_failures": 2}, GOOD), (40, {}, GOOD)])
def test_the_failure_budget_grows_with_the_fleet(size, given, outcome):
    fleet = StuckFleet(HUNDRED[:size], parallel="50%")
    fleet.let(GOOD, Effect.FAILS, HUNDRED[:2])
    report = fleet.finish(fleet.roll_back(**given))
    assert (fleet.desired.payload, "-max-failures" in str(report.problems)) == (outcome, outcome == BAD)


def test_hosts_that_serve_nothing_follow_the_first_success_together():
    fleet = StuckFleet(HOSTS)
    for host in fleet.hosts.values():
        host.break_service()
    progress = fleet.roll_back()
    assert fleet.wait(lambda: fleet.serving(GOOD) == set(HOSTS)) < 25
    assert fleet.finish(progress).outcome == "ok"


@pytest.mark.parametrize("disk_error", ["", "no space"])
def test_a_newcomer_is_rolled_back_too(disk_error):
    fleet = StuckFleet("abcd")
    progress = fleet.roll_back()
    fleet.pass_time(12)
    fleet.add("e").disk_error = disk_error
    report = fleet.finish(progress)
    assert (report.outcome, not_ok(report)) == (("failed", {"e"}) if disk_error else ("ok", set()))


@pytest.mark.parametrize("resumes", [False, True])
def test_a_killed_command_stores_nothing_and_can_be_repeated_or_resumed(resumes):
    fleet = StuckFleet(HOSTS)
    stick(fleet, "full disk", "c")
    first = fleet.roll_back()
    fleet.pass_time(20)
    fleet.commands[first.plan.task.id].crash()
    fleet.pass_time(60)
    assert fleet.desired.payload == BAD
    report = fleet.finish(fleet.resume(first.plan) if resumes else fleet.roll_back())
    assert (not_ok(report), fleet.desired.payload) == ({"c"}, GOOD)


@pytest.mark.parametrize("after", [2, 8.3, 30])
def test_a_deploy_that_replaces_a_rollback_wins(after):
    fleet = StuckFleet("abcde")
    fleet.roll_back()
    fleet.pass_time(after)
    assert fleet.finish(fleet.deploy(b"v3")).outcome == "ok"
    fleet.pass_time(60)
    assert (fleet.serving(b"v3"), fleet.desired.payload) == (set("abcde"), b"v3")


def test_the_options_come_from_the_desired_release_and_flags_win():
    fleet = StuckFleet(HOSTS, parallel="50%", gate=40, soak=2, timeout=900)
    desired, members = fleet.desired, fleet.world.members()

    def options(desired=desired, members=members, **given):
        return rollback.make_options(given, desired, members)

    assert options() == RolloutOptions(service="web", drain=5, gate=40, soak=2, timeout=900, parallel=4, keep=True)
    assert (options(drain=0).drain, options(gate=0).soak, options(keep=False).keep) == (0, 0, False)
    assert (options(nodes=["c"]).keep, options(members=members[:5]).parallel) == (False, 2)
    for other in (None, replace(desired, nodes=("c",))):
        with pytest.raises(UserError, match="requires -service"):
            options(other)
        assert (options(other, service="web").nodes, options(other, service="web").keep) == ((), other is not None)
    for flag in ("canary", "pause", "soak", "reboot", "restart"):
        with pytest.raises(UserError, match=f"cannot be used with.* -{flag}"):
            options(**{flag: 1})


def test_a_slow_application_keeps_to_the_window():
    fleet = StuckFleet("abc")
    for host in fleet.hosts.values():
        host.handler_time = 90
    fleet.finish(fleet.deploy(b"slow"))
    serving = []
    fleet.world.on_start = lambda _rollout, _node: serving.append(len(fleet.serving()))
    assert (fleet.finish(fleet.roll_back()).outcome, min(serving)) == ("ok", 3)


def test_a_rollback_changes_only_the_version_of_the_desired_release():
    fleet = StuckFleet("abcd", skip=["d"], tags={"serfmp": "1"})
    before = fleet.desired
    report = fleet.finish(fleet.roll_back(gate=0, drain=0, parallel="100%", tags={"svc.web": ".*"}))
    assert (list(report.nodes), fleet.desired.payload) == (list("abc"), GOOD)
    version = {"payload": GOOD, "id": fleet.desired.id, "serial": fleet.desired.serial}
    assert fleet.desired == replace(before, **version, rollback=True, previous=BAD, undoes_previous=True)


def test_a_host_that_lost_its_service_to_the_bad_release_prevents_a_success():
    fleet = StuckFleet("abc", gate=5)
    fleet.let(b"worse", Effect.BREAKS)
    fleet.finish(fleet.deploy(b"worse"))
    fleet.hosts["a"].offers = ()
    report = fleet.finish(fleet.roll_back())
    assert (report.outcome, report.uncovered, report.problems) == ("failed", ("a",), ("not rolled back: a",))


@pytest.mark.parametrize(("kill", "outcome"), [(False, "failed"), (True, "ok")])
def test_kill_also_terminates_a_hung_attempt_to_catch_up(kill, outcome):
    fleet = StuckFleet("abc")
    fleet.add("d").effects[BAD] = Effect.HANGS
    fleet.wait(lambda: fleet.hosts["d"].unhang)
    assert fleet.finish(fleet.roll_back(kill=kill)).outcome == outcome


# The function, its text, the replacement, and the invariants that must notice it.
RULES = {
    "the window is 1 at first": (rollback.has_room, "if is_proven else 1", "", "typo|serving"),
    "a stuck run leaves the window": (rollback.has_room, "if plan.usual_time else", "if False else", "progress"),
    "hosts that hang count as failed": (
        rollback._find_harmed,
        "progress.replaced.stuck_on_payload &",
        "set() &",
        "typo",
    ),
    "a stuck host prevents a success": (
        procedures._find_verdict,
        "if left_behind :=",
        "if left_behind := 0 and",
        "honest",
    ),
}


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_in_the_source(rule):
    function, text, replacement, _ = RULES[rule]
    assert compile_without_rule(function, text, replacement).co_name == function.__name__


@pytest.mark.release
@pytest.mark.parametrize("rule", RULES)
def test_a_history_notices_a_missing_rule(rule, monkeypatch):
    function, text, replacement, invariants = RULES[rule]
    remove_rule(monkeypatch, function, text, replacement)
    with pytest.raises(BrokenError, match=f"^({invariants}): "):  # noqa: PT012
        for seed in range(300):
            RollbackHistory(seed).run()


@pytest.mark.long
def test_random_histories_make_progress_and_meet_each_fault():
    counts = sum((RollbackHistory(seed).run() for seed in range(60)), Counter())
    assert counts.keys() >= {"mistypes", "patches", "deploys", "kills", *(one.replace(" ", "-") for one in FAULTS)}


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_a_thousand_histories_keep_the_guarantees():
    assert main(["-rollback", "-seeds", "1000"]) == 0
