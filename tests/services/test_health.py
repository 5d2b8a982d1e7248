"""How results change the state of a service: rise, fall, hold, and the gate of rollouts."""

import random
from itertools import pairwise

import pytest

from serfmp.model.services.specs import CheckTiming
from serfmp.services.health import FLAP_WINDOW, CheckHealth, ServiceHealth


def service_with(*timings):
    service = ServiceHealth()
    service.checks = list(map(CheckHealth, timings))
    return service


def record(service, began, now, result, number=0):
    service.checks[number].count(began, is_success=result == "+")
    service.update(now)


def states(results, **timing):
    """Return the state after each result, for one result a second. `+` is a success and passing."""
    health, found = service_with(CheckTiming(**timing)), ""
    for second, result in enumerate(results):
        record(health, second, second, result)
        found += "+" if health.is_passing else "-"
    return found


def seconds_down(found):
    return [len(part) for part in found.split("+") if part]


@pytest.mark.parametrize(
    ("results", "expected"),
    [
        ("+", "+"),
        ("-++", "--+"),
        ("+--+--+", "+++++++"),
        ("+---+-++", "+++----+"),
    ],
)
def test_the_first_result_counts_alone_and_later_ones_in_a_row(results, expected):
    assert states(results, rise=2, fall=3) == expected


def test_the_hold_begins_with_the_second_fall_and_doubles_up_to_its_maximum():
    found = states("+" + ("-" + "+" * 59) * 6, rise=1, fall=1, hold=50.0)
    assert seconds_down(found) == [1, 10, 20, 40, 50, 50]


def test_a_hold_of_zero_holds_nothing():
    assert states("+-" * 20, rise=1, fall=1, hold=0.0) == "+-" * 20


def test_falls_outside_the_window_do_not_count():
    found = states("+" + ("-" + "+" * int(FLAP_WINDOW)) * 3, rise=1, fall=1)
    assert seconds_down(found) == [1, 1, 1]


def test_the_hold_removes_most_changes_of_a_flapping_service():
    hour = ("+" * 10 + "-" * 10) * 180
    free, held = (sum(a != b for a, b in pairwise(states(hour, hold=hold))) for hold in (0.0, 120.0))
    assert free == 359
    assert held < free / 4


def test_only_runs_that_began_after_a_deploy_verify_it():
    health = service_with(CheckTiming(rise=2))
    for began, is_verified in ((1, False), (9, False), (10, False), (12, True)):
        record(health, began, began + 2, "+")
        assert (health.is_passing, health.checks[0].is_verified(10)) == (True, is_verified)
    record(health, 14, 15, "-")
    assert (health.is_passing, health.checks[0].is_verified(10)) == (True, False)


def test_a_held_service_is_not_verified_until_its_falls_are_forgotten():
    health = service_with(CheckTiming(rise=1, fall=1))
    for second, result in enumerate("+-+-+"):
        record(health, second, second, result)
    assert (health.held_for(4), health.checks[0].is_verified(4)) == (9, False)
    health.forget_flaps()
    record(health, 5, 5, "+")
    assert health.checks[0].is_verified(4)


def test_a_service_passes_while_all_its_checks_do_and_falls_once_for_both():
    health, found = service_with(*[CheckTiming(rise=1, fall=1)] * 2), []
    for second, (number, result) in enumerate([(0, "+"), (1, "+"), (0, "-"), (1, "-"), (0, "+"), (1, "+"), (1, "-")]):
        record(health, second, second, result, number)
        found.append(health.is_passing)
    assert found == [None, True, False, False, False, True, False]
    assert (health.held_for(6), health.checks[0].is_passing) == (10, True)


def test_the_other_instances_are_watched_after_a_fall_and_during_a_hold():
    health = service_with(CheckTiming(rise=1, fall=1))
    for second, result in enumerate("+-"):
        record(health, second, second, result)
    assert (health.watches_others(2), health.watches_others(15)) == (True, False)
    for second, result in (20, "+"), (21, "-"), (40, "+"), (41, "-"):
        record(health, second, second, result)
    assert (health.watches_others(60), health.watches_others(62)) == (True, False)


def test_an_added_check_changes_nothing_until_its_first_result():
    health = service_with(CheckTiming())
    record(health, 0, 0, "+")
    health.checks.append(CheckHealth(CheckTiming()))
    record(health, 1, 1, "+")
    assert health.is_passing
    record(health, 2, 2, "-", 1)
    assert health.is_passing is False


@pytest.mark.parametrize(
    ("timing", "results", "expected"),
    [
        ({}, "+RRRR++", ".xx..x."),
        ({}, "+---+-+", "....x.x"),
        ({}, "R+", ".x"),
        ({"falls_quickly": False}, "+RRR++", "....x."),
        ({"rises_quickly": False}, "+RRR++", ".xx..."),
    ],
)
def test_only_a_refusal_and_a_first_success_are_followed_up(timing, results, expected):
    health, found = service_with(CheckTiming(**timing)), ""
    for second, result in enumerate(results):
        record(health, second, second, result)
        found += "x" if health.checks[0].wants_follow_up(was_refused=result == "R") else "."
    assert found == expected


@pytest.mark.parametrize("seed", range(30))
def test_each_change_has_its_results_and_none_is_later_than_the_hold(seed):
    chance = random.Random(seed)
    rise, fall, hold = chance.randint(1, 4), chance.randint(1, 4), chance.choice([0, 15, 120])
    results = "".join(chance.choice("+-") * chance.choice([1, 1, 2, 5, 200]) for _ in range(60))
    found = states(results, rise=rise, fall=fall, hold=hold)
    down_since = -hold
    for now in range(1, len(results)):
        past, change = results[: now + 1], found[now - 1 : now + 1]
        if change[0] == "+":
            assert (change == "+-") == past.endswith("-" * fall)
            down_since = now if change == "+-" else down_since
        elif change == "-+":
            assert past.endswith("+" * rise)
        else:
            assert not past.endswith("+" * rise) or now - down_since < hold


def test_the_extra_runs_of_a_rollout_neither_set_a_check_down_nor_keep_it_up():
    check = CheckHealth(CheckTiming(fall=2))
    check.count(0, is_success=True)
    for at in range(1, 6):
        check.count(at, is_success=False, is_extra=True)
    assert (check.is_passing, check.keeps_failing, check.is_verified(0)) == (True, True, False)
    check.count(6, is_success=False)
    check.count(7, is_success=True, is_extra=True)
    assert (check.is_passing, check.keeps_failing) == (True, False)
    check.count(8, is_success=False)
    assert not check.is_passing
