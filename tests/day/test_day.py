"""A day in production holds: a short one always, and twenty long ones as soak tests."""

import collections
import re
import subprocess
import sys

import pytest

from tests.day.operations import OPERATIONS
from tests.day.run import UnavailableError, plan, run_day
from tests.harness.agents import ROOT
from tests.harness.waiting import let_pass

SEEDS = range(1, 21)
SHORT_DAY = ["restart_web_agents", "deploy", "dead_service", "restart_all_agents"]


def run_or_skip(seed, names):
    try:
        run_day(seed, names)
    except UnavailableError as error:
        pytest.skip(str(error))


@pytest.mark.integration
@pytest.mark.quiet  # the balancers have only seconds to follow a drain
@pytest.mark.linux
def test_a_short_day_has_no_outage_and_no_false_verdict():
    run_or_skip(0, SHORT_DAY)


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_long_day_has_no_outage_and_no_false_verdict(seed):
    run_or_skip(seed, plan(seed))


def interrupt_the_database(day):
    day.world.database.unlink()
    let_pass(0.5)
    day.world.database.touch()


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.release
@pytest.mark.quiet
@pytest.mark.parametrize(
    ("harm", "verdict"),
    [
        (interrupt_the_database, "requests have failed"),
        (lambda day: day.pick_web().command("drain"), r"(?s)DNS, A.*SRV.*HTTP.*API.*services on.*haproxy.*Traefik"),
        (lambda day: day.command(day.pick_web(), "members", code=1), "exits with 0, not with 1"),
        (lambda day: day.world.values.update({"app/color": "unwritten"}), r"(?s)values on web1.*applied values"),
    ],
)
def test_each_check_of_a_day_can_fail(monkeypatch, harm, verdict):
    monkeypatch.setitem(OPERATIONS, "harm", harm)
    with pytest.raises(AssertionError) as failure:
        run_or_skip(5, ["harm"])
    assert re.search(verdict, str(failure.value))
    assert failure.value.__notes__[-1].endswith("-m tests.day --seed 5 harm")


def test_every_operation_is_in_several_long_days():
    counts = collections.Counter(name for seed in SEEDS for name in set(plan(seed)))
    assert [name for name in OPERATIONS if counts[name] < 3] == []


@pytest.mark.integration
def test_a_day_loads_nothing_of_serfmp_but_its_handling_of_processes():
    loaded = "{name.split('.')[1] for name in sys.modules if name.startswith('serfmp.')}"
    code = f"import sys, tests.day.run; sys.exit({loaded} - {{'testing', 'system'}} or 0)"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
