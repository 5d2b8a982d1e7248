"""What the kernel shows about the host and its processes, and what this process may ask of it.

Containers and sandboxes hide parts of procfs, so no function here raises an error for a missing file. This module reads
procfs itself, because psutil takes 1.6 MB of memory.
"""

from __future__ import annotations

import os
import re
import resource
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from serfmp.system import libc

PRESSURE_FILES: Final = ("/sys/fs/cgroup/cpu.pressure", "/proc/pressure/cpu")
"""Files with the CPU pressure (PSI): of the cgroup of a container, and of the host."""

RECEIVE_BUFFER_FILE: Final = "/proc/sys/net/core/rmem_max"
"""File with the maximum size of a socket's receive buffer, in bytes."""

OOM_SCORE_FILE: Final = "/proc/self/oom_score_adj"
"""File with the adjustment of this process's OOM score, which its children inherit."""

_TICKS: Final = os.sysconf("SC_CLK_TCK")
_M_MMAP_THRESHOLD: Final = -3
_TIME_ERROR: Final = 5
_TIMEX_SIZE: Final = 512
_LIMITS: Final = {
    "open_files": resource.RLIMIT_NOFILE,
    "cpu_seconds": resource.RLIMIT_CPU,
    "address_space": resource.RLIMIT_AS,
}

Limit = Literal["open_files", "cpu_seconds", "address_space"]


# --- the host ---------------------------------------------------------------------------------------------------------


def suspended_seconds() -> float:
    """Return for how long the host was suspended since its start, or 0.0 if the system does not show it."""
    try:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    except (AttributeError, OSError):
        return 0.0


def is_clock_synchronized() -> bool | None:
    """Return whether a time daemon sets the wall clock, or None if the system does not show it."""
    state = libc.call("adjtimex", libc.buffer(_TIMEX_SIZE))
    return None if state is None or state < 0 else state != _TIME_ERROR


def boot_id() -> str:
    """Return a text that changes at each start of the host, or an empty one if the system does not show it."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""


def network_identity() -> str:
    """Return a text that differs between processes in different network namespaces."""
    try:
        return str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return os.urandom(8).hex()


# --- any process ------------------------------------------------------------------------------------------------------


def read_stat(pid: int) -> dict[int, bytes]:
    """Return the fields of /proc/PID/stat after the name, by their numbers in proc(5). Raise OSError.

    The pid 0 means this process.
    """
    # The second field, the name, is in parentheses and may contain anything.
    return dict(enumerate(Path(f"/proc/{pid or 'self'}/stat").read_bytes().rpartition(b")")[2].split(), 3))


def read_state(pid: int) -> str:
    """Return the state of a process as a letter, as `ps` shows it; empty if it does not exist."""
    try:
        return read_stat(pid)[3].decode()
    except (OSError, KeyError):
        return ""


def read_age(pid: int) -> float | None:
    """Return the seconds since the start of a process, or None if the system does not show them."""
    try:
        return time.monotonic() + suspended_seconds() - int(read_stat(pid)[22]) / _TICKS
    except (OSError, KeyError, ValueError):
        return None


def read_cpu_seconds(pid: int) -> float | None:
    """Return the CPU time of all threads of a process, or None if the system does not show it."""
    try:
        fields = read_stat(pid)
        return (int(fields[14]) + int(fields[15])) / _TICKS
    except (OSError, KeyError, ValueError):
        return None


def read_cpu_times(pid: int) -> tuple[float, float]:
    """Return the seconds for which a process had a processor and waited for one; 0.0 if the kernel does not count."""
    # This runs often while the host is busy, so it uses no file object.
    try:
        descriptor = os.open(f"/proc/{pid}/schedstat", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return 0.0, 0.0
    try:
        ran, waited = os.read(descriptor, 128).split()[:2]
        return int(ran) / 1e9, int(waited) / 1e9
    except (OSError, ValueError):
        return 0.0, 0.0
    finally:
        os.close(descriptor)


def read_pss(pid: int) -> int | None:
    """Return the bytes of memory of a process, shared pages in proportion, or None if the system does not show them."""
    try:
        found = re.search(rb"(?m)^Pss: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_bytes())
    except OSError:
        return None
    return None if found is None else int(found[1]) * 1024


# --- this process -----------------------------------------------------------------------------------------------------


def hard_limit(kind: Limit) -> int | None:
    """Return the value up to which this process may raise a resource limit, or None if it is unlimited."""
    hard = resource.getrlimit(_LIMITS[kind])[1]
    return None if hard == resource.RLIM_INFINITY else hard


def allow_cpu_seconds(seconds: int) -> None:
    """Let this process get SIGXCPU when it has used this much more CPU time, or up to a second more."""
    hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
    soft = int(time.process_time()) + 1 + seconds
    resource.setrlimit(resource.RLIMIT_CPU, (soft if hard == resource.RLIM_INFINITY else min(soft, hard), hard))


def add_nice(increment: int) -> int:
    """Change the nice value of this process as far as it may. Return the change."""
    before = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(OSError):  # no privilege to lower it
        os.setpriority(os.PRIO_PROCESS, 0, before + increment)
    return os.getpriority(os.PRIO_PROCESS, 0) - before


def resident_memory() -> int:
    """Return the resident memory of this process in bytes, or 0 if the system does not show it."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except (OSError, IndexError):
        return 0


def trim_heap() -> None:
    """Return free pages of the heap to the host, with glibc. Takes about 1 ms for some ten megabytes."""
    libc.call("malloc_trim", 0)


def map_blocks_from(size: int) -> None:
    """Keep blocks of at least `size` bytes out of the heap, with glibc."""
    libc.call("mallopt", _M_MMAP_THRESHOLD, size)
