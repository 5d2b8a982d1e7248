"""Decides which tests are in the quick tier (`scripts/test --quick`), and keeps them from starting processes.

A test is in the tier unless it has a mark of `LEFT_OUT`, is a long simulation, or names a way to start a process.
For that, the names in its code are followed through its fixtures and the helpers in `tests`. So no list of tests
needs upkeep.

Code of `serfmp` is not followed, because nearly all of it leads to some process. `ProcessGuard` fails a test that
starts one that way. Such a test needs the mark `slow`.
"""

import inspect
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import pytest
from hypothesis import settings

TESTS = str(Path(__file__).resolve().parents[1])

SIMULATIONS = Path(TESTS, "sim")

LEFT_OUT = ("slow", "soak", "quiet", "interop", "root")

QUICK_SEEDS = 2
"""Number of values of a parameter named `seed` that the tier runs."""

STARTERS = {
    *("subprocess", "multiprocessing", "fork", "posix_spawn", "create_subprocess_exec"),
    *("Process", "Spawner", "SPAWNER", "Inspection", "spawn", "start_interpreter", "start_fork", "start_detached"),
}
"""Names in the code of a test that start a process: those of Python, and those of `serfmp`."""

START_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.spawn", "os.system"})
"""The audit events with which Python announces a new process."""


def is_quick(item: pytest.Function, seed_number: int) -> bool:
    """Return whether a test belongs to the tier. `seed_number` counts the seeds of its function from 0."""
    if seed_number >= QUICK_SEEDS or item.path.is_relative_to(SIMULATIONS):
        return False
    if any(item.get_closest_marker(name) for name in LEFT_OUT):
        return False
    is_property_test = hasattr(item.function, "hypothesis")
    body = item.function.hypothesis.inner_test if is_property_test else item.function
    fixtures = [found[-1].func for found in item._fixtureinfo.name2fixturedefs.values()]
    return not any(names_a_starter(function) for function in (body, *fixtures))


@cache
def names_a_starter(function: FunctionType) -> bool:
    """Return whether a function, or a helper that it can reach, uses one of `STARTERS`."""
    waiting, seen = list(_own_functions(function)), set()
    while waiting:
        current = waiting.pop()
        if current in seen:
            continue
        seen.add(current)
        names = _used_names(current.__code__)
        if names & STARTERS:
            return True
        values = [current.__globals__.get(name) for name in names]
        # Of a module, only the attributes count that the function may use.
        values += [vars(value).get(name) for value in values if isinstance(value, ModuleType) for name in names]
        waiting += [helper for value in values for helper in _own_functions(value)]
    return False


@cache
def _used_names(code: CodeType) -> frozenset[str]:
    """Return the global names and attributes in a function, with those of its inner functions."""
    inner = (_used_names(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return frozenset(code.co_names).union(*inner)


def _own_functions(value: object) -> Iterator[FunctionType]:
    """Yield a function, or the methods of a class, if they are written in `tests`."""
    is_class = isinstance(value, type)
    for member in [one for base in value.__mro__ for one in vars(base).values()] if is_class else [value]:
        function = inspect.unwrap(member) if isinstance(member, FunctionType | classmethod | staticmethod) else None
        if isinstance(function, FunctionType) and function.__code__.co_filename.startswith(TESTS):
            yield function


class ProcessGuard:
    """Fails the running test at the start of a process, while `is_armed`. Python cannot remove its audit hook."""

    def __init__(self) -> None:
        self.is_armed = False
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, _arguments: tuple[object, ...]) -> None:
        if self.is_armed and event in START_EVENTS:
            pytest.fail(
                f"this test is in the quick tier, but starts a process ({event}). "
                "Give it the mark @pytest.mark.slow, or test the same without a process"
            )


def examples(count: int) -> int:
    """Return `max_examples` for a property test that needs `count` in the full run. The profile `quick` has a tenth."""
    return max(1, count * settings().max_examples // 100)
