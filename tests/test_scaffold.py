"""Rules of the project that no linter knows (packages, locks, sleeps), and the programs for developers."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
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
    harness = set((ROOT / "tests/harness").glob("*.py")) - set((ROOT / "tests/harness").glob("test_*.py"))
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


def test_under_ci_a_missing_serf_fails_the_run(tmp_path: Path) -> None:
    command = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "tests/interop/test_reaping.py")
    skipped, failed = (run(*command, PATH=str(tmp_path), CI=value) for value in ("", "true"))
    assert (skipped.returncode, "SKIPPED" in skipped.stdout) == (0, True)
    assert (failed.returncode, "apt-get install serf" in failed.stderr) == (pytest.ExitCode.USAGE_ERROR, True)


def test_the_simulator_runs_a_seed() -> None:
    done = run("scripts/simulate", "-seed", "1", "-nodes", "3")
    assert (done.returncode, done.stderr, bool(done.stdout)) == (0, "", True)
