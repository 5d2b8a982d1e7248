"""Gives tests the marks by which `scripts/test` selects them, and keeps the quick tier from starting processes.

- `pure`: the test names no way to start a process. For that, the names in its code are followed through its fixtures
  and the helpers in `tests`. So no list of tests needs upkeep.
- `long`: its parameter `seed` has a value beyond the first `SEEDS`. Other tests of that tier carry the mark themselves.
- `simulation`: it is pure and long, and names none of `WAITERS`. CI leaves these without a processor for minutes.
- `default`: it is pure or listed in `tests/default_tier.txt`, and has no mark of `NOT_BY_DEFAULT`.
- `quick`: it is pure, not in `SIMULATOR`, and has no mark of `LEFT_OUT`.

Code of `serfmp` is not followed, because nearly all of it leads to some process. `ProcessGuard` fails a test that
starts one that way. Such a test needs the mark `slow`.
"""

import inspect
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import pytest
from hypothesis import settings

TESTS = str(Path(__file__).resolve().parents[1])

SIMULATOR = "tests/sim/"

NOT_BY_DEFAULT = frozenset({"long", "soak", "quiet", "interop", "root"})

LEFT_OUT = NOT_BY_DEFAULT | {"slow"}

SEEDS = 2
"""Number of values of a parameter named `seed` that `scripts/test` runs."""

STARTERS = frozenset(
    {
        *("subprocess", "multiprocessing", "fork", "posix_spawn", "create_subprocess_exec"),
        *("Process", "Spawner", "SPAWNER", "Inspection", "spawn", "start_interpreter", "start_fork", "start_detached"),
    }
)
"""Names in the code of a test that start a process: those of Python, and those of `serfmp`."""

WAITERS = frozenset({"monotonic", "perf_counter", "sleep", "socket", "socketpair", "zmq", "asyncio", "Thread"})
"""Names in the code of a test that make it depend on real time, or on another thread."""

START_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.spawn", "os.system"})
"""The audit events with which Python announces a new process."""


def give_marks(items: list[pytest.Function]) -> None:
    """Give the marks `pure`, `long`, `simulation`, `default` and `quick`."""
    listed = set(Path(TESTS, "default_tier.txt").read_text().splitlines())
    seeds: defaultdict[object, list[object]] = defaultdict(list)
    for item in items:
        seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
        if seed not in seeds[item.function]:
            seeds[item.function].append(seed)
        if seeds[item.function].index(seed) >= SEEDS:
            item.add_marker(pytest.mark.long)
        marks, is_pure = {mark.name for mark in item.iter_markers()}, not _test_names_any(item, STARTERS)
        is_listed = not listed.isdisjoint({item.nodeid.partition("::")[0], item.nodeid.partition("[")[0]})
        if (is_pure or is_listed) and NOT_BY_DEFAULT.isdisjoint(marks):
            item.add_marker(pytest.mark.default)
        if is_pure:
            item.add_marker(pytest.mark.pure)
            if "long" in marks and not _test_names_any(item, WAITERS):
                item.add_marker(pytest.mark.simulation)
            if not item.nodeid.startswith(SIMULATOR) and LEFT_OUT.isdisjoint(marks):
                item.add_marker(pytest.mark.quick)


def _test_names_any(item: pytest.Function, names: frozenset[str]) -> bool:
    is_property_test = hasattr(item.function, "hypothesis")
    body = item.function.hypothesis.inner_test if is_property_test else item.function
    fixtures = [found[-1].func for found in item._fixtureinfo.name2fixturedefs.values()]
    return any(names_any(function, names) for function in (body, *fixtures))


@cache
def names_any(function: FunctionType, names: frozenset[str]) -> bool:
    """Return whether a function, or a helper that it can reach, uses one of `names`."""
    waiting, seen = list(_own_functions(function)), set()
    while waiting:
        current = waiting.pop()
        if current in seen:
            continue
        seen.add(current)
        if _used_names(current.__code__) & names:
            return True
        waiting += _helpers(current)
    return False


@cache
def _helpers(function: FunctionType) -> list[FunctionType]:
    """Return the functions of `tests` that a function names."""
    names = _used_names(function.__code__)
    values = [function.__globals__.get(name) for name in names]
    # Of a module, only the attributes count that the function may use.
    values += [vars(value).get(name) for value in values if isinstance(value, ModuleType) for name in names]
    return [helper for value in values if callable(value) for helper in _own_functions(value)]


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


def long(*values: object, id: str | None = None) -> object:
    """Return an expensive case of a parametrized test, which only the tier `long` runs."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def sampled(values: Iterable[object], step: int) -> list[object]:
    """Return the cases of a long test of which CI runs one in `step`. `-m soak` runs the others."""
    return [pytest.param(one, marks=[pytest.mark.soak] * bool(index % step)) for index, one in enumerate(values)]
