"""Which tests are in the quick tier, and what happens to one that starts a process."""

import os
import subprocess

import pytest

from tests.harness import Launcher, commands
from tests.harness.tiers import names_a_starter


def test_a_starter_is_found_through_helpers_classes_and_modules():
    def direct():
        return lambda: subprocess.run(["true"], check=True)

    def through_a_class():
        return Launcher

    def through_a_module():
        return commands.run_command

    def harmless():
        return commands.ROOT

    assert [names_a_starter(one) for one in (direct, through_a_class, through_a_module)] == [True] * 3
    assert not names_a_starter(harmless)


def test_a_test_whose_fixture_starts_processes_is_left_out(request, launch):
    assert request.node.get_closest_marker("quick") is None


@pytest.mark.linux
def test_a_test_of_the_tier_fails_when_it_starts_a_process_unseen():
    with pytest.raises(pytest.fail.Exception, match=r"@pytest\.mark\.slow"):
        os.system("true")
