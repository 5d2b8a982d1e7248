"""Prints the test files that a change can affect, for `scripts/test --changed [COMMIT]`.

The change is the difference between the working tree and COMMIT. Without COMMIT, it is the uncommitted work, or the
last commit if there is none. The output has four lines:

1. The *affected* files, whose default tier should run. They import a changed module, directly or through others, or
   read files of the checkout. Any change to the program also affects the smoke tests, which start all of it.
2. The *nearby* files, whose other tests should run too. They were edited, or are named after an edited module.
3. The other files of each edited *package*, whose ordinary integration tests should run.
4. The *sampled* files whose subject was edited. A submission runs only some of their simulations, so all should run.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

ROOT: Final = Path(__file__).parents[2]

IMPORT: Final = re.compile(r"^ *(?:from ((?:serfmp|tests)[\w.]*) import (\([^)]*\)|.*)|import ([\w.]+))", re.MULTILINE)

LOADS_BY_NAME: Final = {
    "serfmp.features.detector_parts": r"serfmp\.\w+\.detector\..+",
    "serfmp.features.worker_parts": r"serfmp\.\w+\.worker\..+",
    "serfmp.features.find_executor": r"serfmp\.services\.worker\.probe",
    "serfmp.features.command_groups": r"serfmp\.\w+\.rpc\..+",
    "serfmp.client": r"serfmp\.client\..+",
    "serfmp.cli.catalog": r"serfmp\.cli\.commands\..+",
}
"""The functions and modules that import by name inside the process of a test, each with a pattern of the names."""

FOR_ALL_TESTS: Final = ("tests/conftest.py", "tests/harness/", "tests/data/", "pyproject.toml", "requirements")
PROGRAM: Final = ("serfmp/", "scripts/")

SAMPLED: Final = {"tests/scenarios/test_explorer.py": ("serfmp/rollout/", "tests/simulator/explorer/")}
"""The sampled files, each with its subject."""

PACKAGES_LIMIT: Final = 3
"""Maximum number of packages whose integration tests run. Each takes up to several minutes."""

TEST_FILE: Final = re.compile(r"tests/(.*/)?test_\w+\.py")
READS_FILES: Final = re.compile(r"__file__|\bROOT\b|tests\.manual\.pages|tests\.harness\.tutorial")


def run_git(*words: str) -> list[str]:
    """Return the paths that git prints."""
    return subprocess.check_output(["git", words[0], "-z", *words[1:]], cwd=ROOT, text=True).split("\0")[:-1]


def list_changes(commit: str) -> list[str]:
    """Return the files that differ from a commit, including new and deleted ones."""
    edited = run_git("diff", "--name-only", "--no-renames", "--relative", commit, "--")
    return [*edited, *run_git("ls-files", "--others", "--exclude-standard")]


def to_module(path: str) -> str:
    """Return the name under which a file is imported."""
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def map_importers(sources: Mapping[str, str], changed: Collection[str]) -> dict[str, set[str]]:
    """Return the modules that import each module. A module also imports its package, and the conftest files above."""
    importers = defaultdict(set)
    for path, source in sources.items():
        module = to_module(path)
        # Not tests/conftest.py, which would connect every test with all that the harness imports.
        conftests = (to_module(f"{one}/conftest") for one in PurePosixPath(path).parents[:-2])
        imported = {module.rpartition(".")[0], *conftests}
        for package, names, plain in IMPORT.findall(source):
            imported |= {package or plain, *(f"{package}.{name}" for name in re.findall(r"\w+", names))}
        for name in imported - {""}:
            importers[name].add(module)
    for loader, pattern in LOADS_BY_NAME.items():
        for name in filter(re.compile(pattern).fullmatch, map(to_module, [*sources, *changed])):  # also deleted ones
            importers[name].add(loader)
    return importers


def find_package(path: str, packages: Collection[str]) -> str:
    """Return the package to which a file such as a style sheet belongs; empty if there is none."""
    return next((name for one in PurePosixPath(path).parents if (name := to_module(str(one))) in packages), "")


def find_affected(changed: Collection[str], sources: Mapping[str, str]) -> list[str]:
    """Return the test files whose default tier these changed files can affect."""
    tests = sorted(filter(TEST_FILE.fullmatch, sources))
    if any(path.startswith(FOR_ALL_TESTS) for path in changed):
        return tests
    importers = map_importers(sources, changed)
    reached = [to_module(path) if path.endswith(".py") else find_package(path, importers) for path in changed]
    for name in reached:  # it grows meanwhile
        reached += importers.pop(name, ())
    modules, is_program_changed = set(reached), any(path.startswith(PROGRAM) for path in changed)
    return [
        path
        for path in tests
        if to_module(path) in modules
        or READS_FILES.search(sources[path])
        or (is_program_changed and "mark.smoke" in sources[path])
    ]


def find_nearby(changed: Collection[str], sources: Collection[str]) -> list[str]:
    """Return the edited test files, and those that mirror an edited module."""
    # The tests of scripts are in one folder. Each is named after a module, or after a package that has a `__main__`.
    changed = [re.sub(r"^scripts/(?:\w+/)??(\w+)(?:/__main__)?\.py$", r"scripts/\1.py", path) for path in changed]
    mirrors = (
        re.sub(r"^(?:serfmp|scripts)/((?:.*/)?)(\w+\.py)$", rf"{folder}/\1test_\2", path)
        for path in changed
        for folder in ("tests", "tests/project")
    )
    return sorted({path for path in mirrors if path in sources and TEST_FILE.fullmatch(path)})


def find_in_packages(changed: Collection[str], sources: Collection[str]) -> list[str]:
    """Return the test files of the edited packages, such as all of `tests/events` for `serfmp/events/handlers`."""
    folders = sorted({f"tests/{match[1]}/" for path in changed if (match := re.match(r"serfmp/(\w+)/", path))})
    if len(folders) > PACKAGES_LIMIT:
        print(f"Skipping the integration tests of {len(folders)} packages: {' '.join(folders)}", file=sys.stderr)
        return []
    return sorted(path for path in sources if path.startswith(tuple(folders)) and TEST_FILE.fullmatch(path))


def main(commit: str = "") -> None:
    """Print the four lines, and explain on standard error which change they are for."""
    paths = [path.relative_to(ROOT).as_posix() for top in ("serfmp", "tests") for path in (ROOT / top).rglob("*.py")]
    sources = {path: (ROOT / path).read_text(encoding="utf-8") for path in paths if not path.startswith("tests/data/")}
    try:
        base = commit or ("HEAD" if list_changes("HEAD") else "HEAD~1")
        changed = list_changes(base)
        print(f"Files changed since {base}: {len(changed)}", file=sys.stderr)
    except (OSError, subprocess.CalledProcessError):
        if commit:
            sys.exit(f"Cannot compare with {commit}. Name a commit of this checkout, such as HEAD~3.")
        print("Git cannot tell what has changed, so the whole default tier runs.", file=sys.stderr)
        changed = list(FOR_ALL_TESTS)
    print(*find_affected(changed, sources))
    nearby = find_nearby(changed, sources)
    print(*nearby)
    print(*(path for path in find_in_packages(changed, sources) if path not in nearby))
    print(*(test for test, subject in SAMPLED.items() if any(path.startswith(subject) for path in changed)))


if __name__ == "__main__":
    main(*sys.argv[1:2])
