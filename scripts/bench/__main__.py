"""Measure the figures of docs/internals/performance.md beside Serf, and print or write its tables.

A section is a module of `scripts/bench` with a function `measure(bench: Bench) -> None`. Its tables follow the line
`<!-- bench: NAME -->` of the page, if there is one. The exit code is 1 if a section failed or, in the full form, missed
a limit. A section that sets `ON_REQUEST` runs only if it is named.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil
from rich.console import Console

from scripts.bench import readme
from scripts.bench.bench import Bench, UnavailableError
from scripts.bench.table import Table
from tests.harness import Launcher, LoopbackAllocator
from tests.harness.agents import ROOT

PAGE: Final = ROOT / "docs/internals/performance.md"
END: Final = "<!-- end -->"


@dataclass(slots=True)
class Result:
    """The tables of a section, or the reason why it has none."""

    tables: list[Table] = field(default_factory=list)
    seconds: float = 0.0
    skipped: str = ""
    error: str = ""


def list_sections() -> list[str]:
    """Return the names of all sections in the order of the page; those that it lacks come last."""
    paths = sorted(Path(__file__).parent.glob("*.py"))
    names = [path.stem for path in paths if "\ndef measure(" in path.read_text(encoding="utf-8")]
    page = PAGE.read_text(encoding="utf-8")
    return sorted(names, key=lambda name: len(page.partition(marker(name))[0]))


def is_on_request(name: str) -> bool:
    """Return whether a section is left out unless it is named.

    >>> is_on_request("peers"), is_on_request("idle")
    (True, False)
    """
    return "\nON_REQUEST" in Path(__file__).with_name(f"{name}.py").read_text(encoding="utf-8")


def marker(name: str) -> str:
    """Return the line of the page after which the tables of a section stand."""
    return f"<!-- bench: {name} -->"


def update_page(page: str, name: str, text: str) -> str:
    """Return the page with a new text after the marker of a section. Without that marker, nothing changes.

    >>> page = f"one {marker('a')} two {marker('b')} three"
    >>> for name, text in [("b", "old"), ("a", "old"), ("c", "C"), ("a", "A"), ("b", "B")]:
    ...     page = update_page(page, name, text)
    >>> re.sub("<!--.*?-->", "", page).split()
    ['one', 'A', 'two', 'B', 'three']
    """
    if marker(name) not in page:
        return page
    before, _, after = page.partition(marker(name))
    old, end, rest = after.partition(END)
    if not end or "<!-- bench: " in old:
        rest = after
    return f"{before}{marker(name)}\n\n{text}\n\n{END}{rest}"


def is_optimized() -> bool:
    """Return whether the interpreter was built with profile-guided optimization, as that of Debian is."""
    return "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "") or sys.base_prefix == "/usr"


def describe_machine() -> str:
    """Return the hardware and the versions of the system, Python and Serf."""
    processor = platform.machine()
    with contextlib.suppress(OSError, IndexError):
        processor = re.findall(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))[0]
    parts = [f"{os.cpu_count()} × {processor}", f"{psutil.virtual_memory().total / 2**30:.0f} GiB"]
    parts += [f"{platform.system()} {platform.release().partition('-')[0]}", f"Python {platform.python_version()}"]
    if not is_optimized():
        parts[-1] += " without optimization"
    if shutil.which("serf"):
        # Debian's build of 0.9.4 calls itself 0.8.2-dev.
        command = "dpkg-query -W -f '${source:Upstream-Version}' serf 2>/dev/null || serf version"
        parts.append("Serf " + subprocess.check_output(["sh", "-c", command], text=True).split()[0].partition("~")[0])
    return ", ".join(parts)


def run_section(name: str, given: argparse.Namespace, work: Path, log: Callable[[str], None]) -> Result:
    """Measure a section, and end its agents. An error ends only this section."""
    began, result = time.monotonic(), Result()
    directory = work / name
    directory.mkdir()
    try:
        with LoopbackAllocator() as loopback, Launcher(directory / "agents", loopback) as launch:
            bench = Bench(launch, directory, log, given.short, given.against, given.repeat)
            importlib.import_module(f"scripts.bench.{name}").measure(bench)
            result.tables = bench.tables
    except UnavailableError as error:
        result.skipped = str(error)
    except Exception:  # noqa: BLE001  printed with the results
        result.error = traceback.format_exc()
    result.seconds = time.monotonic() - began
    return result


def parse_arguments() -> argparse.Namespace:
    """Return the options of the command line."""
    known = list_sections()
    on_request = list(filter(is_on_request, known))
    parser = argparse.ArgumentParser(prog="python -m scripts.bench", description=__doc__)
    choices = f"some of {', '.join(known)} (default: all but {', '.join(on_request)})"
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=choices)
    parser.add_argument("--readme", action="store_true", help="measure the sections that the README's table repeats")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write all values to this file")
    parser.add_argument("--keep", action="store_true", help="keep the logs of the agents, and print their directory")
    parser.add_argument("--write", action="store_true", help="replace the tables in performance.md and the README")
    parser.add_argument("--short", action="store_true", help="take seconds, to see that a section works")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="compare with another checkout, not with Serf")
    parser.add_argument("--repeat", type=int, default=1, metavar="N", help="take N times as many rounds")
    given = parser.parse_args()
    if given.repeat < 1:
        parser.error(f"--repeat: {given.repeat} is less than 1")
    if unknown := [name for name in given.sections if name not in known]:
        parser.error(f"no section is named {', '.join(unknown)}; choose from {', '.join(known)}")
    if given.write and (given.short or given.against):
        parser.error("--write needs the full form beside Serf: leave out --short and --against")
    if given.against and not (given.against / "serfmp/__main__.py").exists():
        parser.error(f"--against: {given.against} is no checkout of serfmp")
    if given.json and not os.access(given.json.parent, os.W_OK):
        parser.error(f"--json: cannot create files in {given.json.parent}")
    given.against = given.against and given.against.resolve()
    given.sections += readme.SECTIONS if given.readme else ()
    given.sections = list(dict.fromkeys(given.sections or [name for name in known if name not in on_request]))
    return given


def write_page(page: str) -> None:
    """Replace the performance page, and the README's table that follows from it."""
    PAGE.write_text(page, encoding="utf-8")
    text = readme.README.read_text(encoding="utf-8")
    readme.README.write_text(update_page(text, "readme", readme.make_table(page)), encoding="utf-8")


def main() -> int:
    """Measure the sections one after another. Each is printed and written as soon as it is complete."""
    given, machine = parse_arguments(), describe_machine()
    # SIGTERM must end the agents, as Ctrl-C does.
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(143))
    print(f"{machine}; load {os.getloadavg()[0]:.1f}", flush=True)
    work = Path(tempfile.mkdtemp(prefix="serfmp-bench-"))
    sections: dict[str, object] = {}
    problems: list[str] = []
    try:
        for number, name in enumerate(given.sections, 1):
            title = f"{name} ({number} of {len(given.sections)})"
            with Console(stderr=True).status(title, refresh_per_second=1) as status:
                result = run_section(name, given, work, lambda text: status.update(f"{title}: {text}"))  # noqa: B023
            text = "\n\n".join(table.to_markdown() for table in result.tables)
            print(f"\n{name}, {result.seconds:.0f} s\n\n{text or result.error or 'skipped: ' + result.skipped}")
            sys.stdout.flush()
            problems += [f"{name} failed"] if result.error else []
            problems += [f"{name} was skipped: {result.skipped}"] if result.skipped and given.readme else []
            problems += [f"{name}: {label}" for table in result.tables for label in table.missed if not given.short]
            sections[name] = {
                "tables": [table.to_json() for table in result.tables],
                "skipped": result.skipped,
                "error": result.error,
            }
            if given.json:
                given.json.write_text(json.dumps({"machine": machine, "sections": sections}, indent=1) + "\n")
            if given.write and text:
                page = update_page(PAGE.read_text(encoding="utf-8"), name, f"{text}\n\n<sub>{machine}</sub>")
                write_page(page)
    finally:
        if given.keep:
            print(f"\nThe logs of the agents are in {work}")
        else:
            shutil.rmtree(work, ignore_errors=True)
    if problems:
        print("\nFailed, or missed a limit:", *problems, sep="\n  ")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
