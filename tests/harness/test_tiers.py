"""Which tests are quick or simulations, and what happens to a quick one that starts a process."""

import os
import subprocess

import pytest

from tests.harness import Launcher, commands, eventually
from tests.harness.tiers import STARTERS, names_any


def test_a_starter_is_found_through_helpers_classes_and_modules():
    def direct():
        return lambda: subprocess.run(["true"], check=True)

    def through_a_class():
        return Launcher

    def through_a_module():
        return commands.run_command

    def harmless():
        return commands.ROOT

    assert [names_any(one, STARTERS) for one in (direct, through_a_class, through_a_module)] == [True] * 3
    assert not names_any(harmless, STARTERS)


def test_a_test_whose_fixture_starts_processes_is_left_out(request, launch):
    assert request.node.get_closest_marker("quick") is None


@pytest.mark.long
def test_a_long_test_that_only_computes_is_a_simulation(request):
    assert request.node.get_closest_marker("simulation") is not None


@pytest.mark.long
def test_a_long_test_with_a_deadline_is_no_simulation(request):
    assert eventually(lambda: request.node.get_closest_marker("pure"), 60, "the test is pure")
    assert request.node.get_closest_marker("simulation") is None


@pytest.mark.linux
def test_a_test_of_the_tier_fails_when_it_starts_a_process_unseen():
    with pytest.raises(pytest.fail.Exception, match=r"@pytest\.mark\.slow"):
        os.system("true")
