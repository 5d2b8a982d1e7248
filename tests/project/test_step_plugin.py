"""CI repeats a few failed tests, and only those that then pass twice do not fail their step."""

import os
import re
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

pytestmark = pytest.mark.integration

TESTS = """
import os, pathlib, pytest

@pytest.mark.parametrize("story", os.environ["STORIES"].split(","))
def test(story):
    '''Each word of a story is what happens in one run. The last one also holds for later runs.'''
    runs = pathlib.Path(story)
    runs.write_text(runs.read_text() + "." if runs.exists() else ".")
    word = story.split()[: len(runs.read_text())][-1]
    if word == "skips":
        pytest.skip("not here")
    if word == "crashes":
        os._exit(1)
    assert word == "passes"
"""


@pytest.fixture
def run_step(tmp_path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_it.py").write_text(TESTS)

    def run(*stories, options="", ci="true"):
        """Return the exit code, and the lines from the table on."""
        script = f'. "$0/scripts/checks/steps.sh"; step one "$1" -m pytest -q -p no:serfmp {options} .; finish'
        environment = os.environ | {"CI": ci, "STORIES": ",".join(stories), "PYTHONPATH": str(ROOT)}
        command = ["sh", "-euc", script, ROOT, sys.executable]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        summary = done.stdout[done.stdout.rindex("\none ") :]
        return done.returncode, re.sub(r" +(\d+:\d+ +)?", " ", summary).strip().splitlines()

    return run


@pytest.mark.parametrize(("story", "options"), [("fails passes", ""), ("crashes passes", "-n 2 --dist worksteal")])
def test_a_test_that_then_passes_twice_is_listed_and_does_not_fail_the_step(run_step, tmp_path, story, options):
    code, lines = run_step("passes", story, options=options)
    assert (code, lines[0], lines[-1]) == (0, "one flaky 1 1 0", f" test_it.py::test[{story}]")
    assert [(tmp_path / name).read_text() for name in ("passes", story)] == [".", "..."]


@pytest.mark.parametrize("story", ["fails", "fails passes fails", "fails skips"])
def test_any_other_failure_fails_the_step_and_is_the_only_one_to_repeat(run_step, story):
    code, lines = run_step("fails passes", story)
    assert (code, lines[0]) == (1, "one FAILED 0 2 0")
    assert lines[-5:] == [
        " test_it.py::test[fails passes]",
        "",
        "To repeat what failed:",
        "scripts/test -m '' \\",
        f" 'test_it.py::test[{story}]'",
    ]


@pytest.mark.parametrize(
    ("count", "options", "ci"),
    [(6, "", "true"), (1, "", ""), (2, "-x", "true")],
    ids=["many failures", "outside CI", "other tests did not run"],
)
def test_nothing_is_repeated(run_step, tmp_path, count, options, ci):
    stories = ["fails" + " passes" * number for number in range(1, count + 1)]
    code, _ = run_step(*stories, options=options, ci=ci)
    assert (code, (tmp_path / stories[0]).read_text()) == (1, ".")


def test_a_file_that_cannot_be_imported_fails_the_step(run_step, tmp_path):
    (tmp_path / "test_broken.py").write_text("import missing")
    code, lines = run_step("fails passes", options="-n 2")
    assert (code, (tmp_path / "fails passes").read_text(), lines[0]) == (1, ".", "one FAILED 0 2 0")


def test_the_teardown_of_a_shared_fixture_is_repeated_with_all_its_tests(run_step, tmp_path):
    fixture = "import pytest\n@pytest.fixture(scope='module')\ndef used(): yield (used := []); assert not used\n"
    (tmp_path / "test_shared.py").write_text(f"{fixture}def test_a(used): used.append(1)\ndef test_b(used): pass\n")
    assert run_step("passes")[0] == 1


def test_a_run_that_has_lost_all_its_workers_fails_the_step(run_step):
    assert run_step("crashes passes", "fails", options="-n 1 --max-worker-restart 0")[0] == 1
