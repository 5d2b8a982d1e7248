"""Plants faults in a copy of the project, one at a time, and shows which test notices each.

    .venv/bin/python -m scripts.planted_faults [-reach REACH] [-sample N] [-survivors N] [TEXT...]

The faults are in `planted_faults.toml`. TEXT chooses those whose module or name contains it. The tests run in widening
circles around the module, and the first failure ends the run. So only a fault that survives takes long.

Exit code 1 if more faults survive than `-survivors` allows, or if the text of a fault is not in the source.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
LIST: Final = ROOT / "scripts/planted_faults/faults.toml"

REACHES: Final = {
    "near": "the tests in the file and the folder that mirror the module",
    "quick": "the tests of scripts/test that start no process",
    "default": "the tests of scripts/test without arguments",
    "all": "all tests that scripts/test --all runs beside each other (default)",
    "simulator": "calm runs and random histories, for the faults of the failure detector",
}

TESTED_ELSEWHERE: Final = {
    "events/executors/python": "tests/handlers/test_hosts.py",
    "events/executors/python_pool": "tests/handlers/test_hosts.py",
    "rollout/worker/kept_releases": "tests/cli/test_rollout_keep.py",
    "values/worker/runs": "tests/values/worker/test_runs.py",
    "handlers/host": "tests/handlers/test_hosts.py",
    "handlers/inspector": "tests/handlers/test_inspection.py",
    "handlers/loading": "tests/handlers/test_hosts.py",
}
"""The nearest tests of modules that need a whole agent, and that no file mirrors."""

SIMULATE: Final = """
from serfmp.sim.calm import CalmRun
from serfmp.sim.histories import History
for seed in range(12):
    CalmRun(seed).run()
for seed in range(16):
    History(seed).run()
"""

# The test of the list fails for every planted fault, because its text is gone.
PYTEST: Final = ("-m", "pytest", "-q", "-x", "--tb=no", "-rfE", "--ignore=tests/project/test_planted_faults.py")
NOT_BY_DEFAULT: Final = "long or quiet or root or interop or release or soak"
QUICK: Final = ("-m", f"not (integration or {NOT_BY_DEFAULT})", "--hypothesis-profile=quick", "--timeout=60")
DEFAULT: Final = ("-m", f"(smoke or not integration) and not ({NOT_BY_DEFAULT})")
OTHERS: Final = ("-m", "(integration or long or root or interop) and not (quiet or release or soak)")
NO_TESTS_SELECTED: Final = 5
"""An exit code of pytest."""


class Fault(NamedTuple):
    """A piece of source text that is replaced. `module` is a path below `serfmp`, without `.py`."""

    module: str
    name: str
    old: str
    new: str

    def source(self, project: Path) -> Path:
        """Return the file of the module in a project."""
        return project / "serfmp" / f"{self.module}.py"


def read_faults() -> list[Fault]:
    """Return the faults of the list."""
    tables = tomllib.loads(LIST.read_text())
    return [Fault(module, name, *texts) for module, table in tables.items() for name, texts in table.items()]


def find_circles(fault: Fault, copy: Path, reach: str) -> Iterator[list[str]]:
    """Yield the arguments for each run of pytest, the nearest tests first."""
    module = Path("tests", fault.module)
    mirror = TESTED_ELSEWHERE.get(fault.module, str(module.with_name(f"test_{module.name}.py")))
    near = [path for path in (mirror, str(module.parent)) if (copy / path).exists()]
    if reach == "default":
        yield from ([*DEFAULT, path] for path in near)
        yield [*DEFAULT, "-n", "3", "--dist=worksteal"]
        return
    for path in near:
        yield [*QUICK, path]
    if reach != "quick":
        for path in near:
            yield [*OTHERS, path]
    if reach != "near":
        yield [*QUICK, "-n", "2", "--dist=worksteal"]
    if reach == "all":
        yield [*OTHERS, "-n", "6", "--dist=worksteal"]


@contextlib.contextmanager
def planted(fault: Fault, copy: Path) -> Iterator[None]:
    """Let the copy have a fault inside the block."""
    source = fault.source(copy)
    original = source.read_text()

    def write(text: str) -> None:
        source.write_text(text)
        # Python would miss a change of the same size within one second.
        for bytecode in source.parent.glob(f"__pycache__/{source.stem}.*"):
            bytecode.unlink()

    write(original.replace(fault.old, fault.new))
    try:
        yield
    finally:
        write(original)


def run_python(copy: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python in the copy. It may store bytecode, which saves most of the time of each later run."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    environment["COLUMNS"] = "1"  # pytest then names a failed test without its message
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True, check=False)


def confirm(test: str, fault: Fault, copy: Path, selection: tuple[str, ...]) -> None:
    """End the program unless a test passes without the fault, and fails again with it."""
    if run_python(copy, *PYTEST, *selection, test).returncode:
        sys.exit(f"{test} also fails without a fault; repair it first")
    with planted(fault, copy):
        if not run_python(copy, *PYTEST, *selection, test).returncode:
            sys.exit(f"{test} has failed by chance; repair it, or try again when the machine is less busy")


def find_witness(fault: Fault, copy: Path, reach: str) -> str:
    """Return the test that fails because of a fault; an empty text if the fault survives."""
    if reach == "simulator":
        with planted(fault, copy):
            return "the simulator" if run_python(copy, "-c", SIMULATE).returncode else ""
    for circle in find_circles(fault, copy, reach):
        with planted(fault, copy):
            done = run_python(copy, *PYTEST, *circle)
        if done.returncode in {0, NO_TESTS_SELECTED}:
            continue
        failed = re.search(r"^(?:FAILED|ERROR) ([^\s\[]+)", done.stdout, re.MULTILINE)
        if failed is None:
            sys.exit(f"pytest did not run its tests:\n{done.stdout}{done.stderr}")
        confirm(failed[1], fault, copy, QUICK if QUICK[1] in circle else tuple(circle[:2]))
        return failed[1]
    return ""


def parse_arguments() -> argparse.Namespace:
    """Return the options, and the chosen `faults`."""
    parser = argparse.ArgumentParser(prog="python -m scripts.planted_faults", description=__doc__.partition("\n")[0])
    reaches = "; ".join(f"{name}: {text}" for name, text in REACHES.items())
    parser.add_argument("-reach", choices=REACHES, default="all", help=reaches)
    parser.add_argument("-survivors", type=int, default=0, help="faults that may survive (default: 0)")
    parser.add_argument("-sample", type=int, metavar="N", help="plant only N faults, chosen with a fixed seed")
    parser.add_argument("texts", nargs="*", metavar="TEXT", help="a part of the module or name (default: all faults)")
    options = parser.parse_args()
    texts = options.texts or ["detector/swim/" if options.reach == "simulator" else ""]
    options.faults = []
    for text in texts:
        found = [fault for fault in read_faults() if text in fault.module or text in fault.name]
        if not found:
            parser.error(f"no fault in {LIST.name} has {text!r} in its module or name")
        options.faults += found
    if options.sample:
        options.faults = random.Random(0).sample(options.faults, min(options.sample, len(options.faults)))
    return options


def main() -> int:
    """Plant the faults. Return the exit code."""
    options = parse_arguments()
    faults: list[Fault] = options.faults
    if outdated := [fault.name for fault in faults if fault.source(ROOT).read_text().count(fault.old) != 1]:
        print("not in the source, or more than once:", ", ".join(outdated))
        return 1
    survivors = 0
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        copy = Path(folder, "project")
        # `build` can hold root file systems, whose devices would be read without end.
        skipped = shutil.ignore_patterns(".git", ".venv*", ".*_cache", "__pycache__", "build")
        shutil.copytree(ROOT, copy, ignore=skipped)
        (copy / ".venv").symlink_to(sys.prefix)  # for the tests that run scripts/serfmp
        for fault in faults:
            begun = time.monotonic()
            witness = find_witness(fault, copy, options.reach)
            survivors += not witness
            print(f"{'noticed' if witness else 'SURVIVES':8} {time.monotonic() - begun:4.0f} s", end="  ")
            print(f"{fault.module}: {fault.name}" + (f"\n{'':17}{witness}" if witness else ""), flush=True)
    print(f"{survivors} of {len(faults)} faults survive")
    return 1 if survivors > options.survivors else 0


if __name__ == "__main__":
    sys.exit(main())
