"""Makes a Python process fail from inside when it gets SIGRTMIN. See `tests/harness/faults.py`.

The interpreter imports this module at its start if PYTHONPATH contains this directory. The file that SERFMP_FAULT names
contains the fault:

* `raise`: an exception in the main thread.
* `spin`: an endless loop.
* `memory`: use all address space that the process may have, then continue.
* `clock SECONDS`: shift the wall clock of the process.
* `garbage`: turn the garbage collector off, and write what it would free to `garbage-PID` beside that file.
* `cycle`: leave 32 MiB that only a full collection frees, and create `freed-PID` beside that file when one does.

With SERFMP_FSYNC_DELAY, each `os.fsync` takes so many seconds longer.

With SERFMP_TURNS, each iteration of an event loop that takes 10 ms adds a line to that file: the milliseconds of CPU
time and of wall time, and the process's title.

With SERFMP_SYSTEM=posix it also takes away what macOS lacks. See `without_linux.py`.
"""

import gc
import json
import os
import resource
import signal
import time
from collections import Counter
from pathlib import Path
from types import FrameType

CHUNK = 1 << 20
HELD: list[bytearray] = []
"""Memory that the fault `memory` has allocated. It is never freed."""


WALL_CLOCK = time.time
FSYNC = os.fsync

CLOCK_STEP = [0.0]
"""Seconds by which the wall clock is shifted."""


class InjectedError(RuntimeError):
    """An error that no code expects."""


def _address_space() -> int:
    """Return the present size of the address space in bytes."""
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[0])
    return pages * resource.getpagesize()


def _report_garbage(path: Path) -> None:
    """Write the types of the objects that only reference cycles have kept alive since the last call, with counts."""
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    kinds = Counter(getattr(found, "__qualname__", None) or type(found).__qualname__ for found in gc.garbage)
    gc.garbage.clear()
    gc.set_debug(0)
    gc.collect()
    path.with_suffix(".new").write_text(json.dumps(kinds), encoding="utf-8")
    path.with_suffix(".new").replace(path)


class _LargeCycle:
    """Garbage that creates a file when it is freed."""

    def __init__(self, path: Path) -> None:
        self.path, self.data, self.cycle = path, b"x" * (32 * CHUNK), self
        gc.collect()  # moves this object to the oldest generation

    def __del__(self) -> None:
        self.path.touch()


def _fail(_number: int, _frame: FrameType | None) -> None:
    kind = Path(os.environ["SERFMP_FAULT"]).read_text(encoding="ascii").strip()
    if kind == "raise":
        message = "injected by a test"
        raise InjectedError(message)
    while kind == "spin":
        pass
    if kind.startswith("clock "):
        CLOCK_STEP[0] = float(kind.split()[1])
    if kind == "garbage":
        _report_garbage(Path(os.environ["SERFMP_FAULT"]).with_name(f"garbage-{os.getpid()}"))
    if kind == "cycle":
        _LargeCycle(Path(os.environ["SERFMP_FAULT"]).with_name(f"freed-{os.getpid()}"))
    if kind == "memory":
        _soft, hard = resource.getrlimit(resource.RLIMIT_AS)
        resource.setrlimit(resource.RLIMIT_AS, (_address_space() + CHUNK, hard))
        while True:  # until MemoryError, which the main thread gets
            HELD.append(bytearray(CHUNK))


def _fsync_slowly(descriptor: int) -> None:
    time.sleep(float(os.environ["SERFMP_FSYNC_DELAY"]))
    FSYNC(descriptor)


def _time_turns(path: Path) -> None:
    from serfmp.process.loop import Loop

    def run_timed(loop: Loop) -> None:
        began = time.thread_time()
        run_once(loop)
        cpu, wall = 1000 * (time.thread_time() - began), 1000 * (loop.clock() - loop.polled_at)
        if wall >= 10:
            title = Path("/proc/self/cmdline").read_text(encoding="utf-8").partition("\0")[0]
            with path.open("a", encoding="utf-8") as file:
                file.write(f"{cpu:.0f} {wall:.0f} {title}\n")

    run_once, Loop.run_once = Loop.run_once, run_timed


if "SERFMP_TURNS" in os.environ:
    _time_turns(Path(os.environ["SERFMP_TURNS"]))

if "SERFMP_FSYNC_DELAY" in os.environ:
    os.fsync = _fsync_slowly

if "SERFMP_FAULT" in os.environ:
    signal.signal(signal.SIGRTMIN, _fail)
    time.time = lambda: WALL_CLOCK() + CLOCK_STEP[0]  # from the start, because the detector keeps the function

if os.environ.get("SERFMP_SYSTEM") == "posix":
    import without_linux

    without_linux.install()
