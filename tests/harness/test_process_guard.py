"""Only integration tests may start processes."""

import os
import subprocess

import pytest

pytestmark = pytest.mark.linux

ADVICE = r"@pytest\.mark\.integration"


@pytest.fixture(scope="module")
def error_of_a_shared_fixture():
    try:
        subprocess.run(["true"], check=True)
    except pytest.fail.Exception as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "start",
    [lambda: os.system("true"), lambda: subprocess.call(["true"]), lambda: os.posix_spawnp("true", ["true"], {})],
    ids=["system", "subprocess", "posix_spawn"],
)
def test_an_unmarked_test_fails_when_it_starts_a_process(start):
    with pytest.raises(pytest.fail.Exception, match=ADVICE):
        start()


def test_the_fixtures_of_an_unmarked_test_may_not_start_one_either(error_of_a_shared_fixture):
    assert "starts a process" in error_of_a_shared_fixture


@pytest.mark.integration
def test_an_integration_test_may_start_one():
    assert subprocess.call(["true"]) == 0
