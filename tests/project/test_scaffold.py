"""Rules of the project that no linter knows (packages, locks, sleeps), and the programs for developers."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "serfmp"


def test_every_folder_is_a_package_with_types() -> None:
    assert [str(path) for path in PACKAGE.rglob("*.py") if not (path.parent / "__init__.py").exists()] == []
    assert (PACKAGE / "py.typed").exists()


def is_sleep(node: ast.AST) -> bool:
    """Return whether code uses `sleep`. A sleeping program in quotes is a handler, not the test."""
    match node:
        case ast.Attribute(ast.Name("time" | "asyncio"), "sleep"):
            return True
        case ast.ImportFrom("time" | "asyncio", names):
            return any(alias.name == "sleep" for alias in names)
    return False


def test_no_test_sleeps() -> None:
    harness = set((ROOT / "tests/harness").rglob("*.py")) - set((ROOT / "tests/harness").glob("test_*.py"))
    texts = {path: path.read_text() for path in set((ROOT / "tests").rglob("*.py")) - harness}
    offenders = {
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path, text in texts.items()
        if "sleep" in text
        for node in ast.walk(ast.parse(text))
        if is_sleep(node)
    }
    assert offenders == set()


def normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def locked(lock: str) -> dict[str, str]:
    """Exact versions by normalised name; a line that is neither that nor a hash is an error."""
    versions: dict[str, str] = {}
    for line in (ROOT / lock).read_text().replace("\\\n", "").splitlines():
        if line and not line.startswith("#") and line != "-r requirements.lock":
            pin, *hashes = line.split()
            assert hashes, f"{pin} has no hash"
            assert all(re.fullmatch(r"--hash=sha256:[0-9a-f]{64}", value) for value in hashes)
            name, version = pin.split("==")
            versions[normal(name)] = version
    return versions


def test_the_locks_hold_exact_versions_of_all_that_the_project_asks_for() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    run, dev = locked("requirements.lock"), locked("requirements-dev.lock")

    def names(requirements: list[str]) -> set[str]:
        return {normal(re.split(r"[<>=!~ ;\[]", requirement)[0]) for requirement in requirements}

    assert names(project["project"]["dependencies"]) <= run.keys()
    assert names(project["dependency-groups"]["dev"]) <= dev.keys()
    assert run.keys().isdisjoint(dev)
    assert all(re.fullmatch(r"\d[\w.]*", version) for version in [*run.values(), *dev.values()])


@pytest.mark.parametrize("script", ["scripts/serfmp", "scripts/test", "scripts/setup", "scripts/lock", ".ci/run"])
def test_the_scripts_can_be_run(script: str) -> None:
    assert (ROOT / script).stat().st_mode & 0o111 == 0o111


def run(*command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "row", "code"),
    [
        ("echo '3 passed, 1 skipped in 0.1s'", "ok 3 0 1", 0),
        ("sh -c 'echo 2 failed, 1 passed, 1 error in 9s; exit 1'", "FAILED 1 3 0", 1),
        ("skip 'test.py:1: older kernels may not queue errors'", "skipped 0 0 1", 0),
        (f"env PATH= '{sys.executable}' -m pytest -q tests/examples/test_load_balancer.py", r"FAILED 0 0 [1-9]", 1),
    ],
    ids=["passed", "failed", "expected skip", "haproxy is missing"],
)
def test_a_step_fails_by_its_exit_code_or_an_unexpected_skip_and_the_next_one_runs(command, row, code) -> None:
    script = f". scripts/checks/steps.sh; expected_skips=.ci/expected-skips; step one {command}; step two true; finish"
    done = run("sh", "-euc", script, FORCE_COLOR="1")
    table = re.sub(r" +(\d+:\d+ +)?", " ", done.stdout)
    assert re.search(rf"\none {row}\ntwo ok 0 0 0\n", table), done.stdout + done.stderr
    assert done.returncode == code


@pytest.mark.integration
def test_the_simulator_runs_a_seed() -> None:
    done = run("scripts/checks/simulate", "-seed", "1", "-nodes", "3")
    assert (done.returncode, done.stderr, bool(done.stdout)) == (0, "", True)
