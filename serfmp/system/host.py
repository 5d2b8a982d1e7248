"""Reads kernel information about the host and its processes, and adjusts this process's limits and priority.

Containers and sandboxes hide parts of procfs, so only `read_stat` raises an error for a missing file. On Linux this
module reads procfs itself, because psutil takes 1.6 MB of memory. Other systems import psutil at its first use.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, TypeVar

from serfmp.system import BACK_END, libc
from serfmp.system.rereading import read_with_retries

if sys.platform == "win32":
    import winreg
else:
    import resource

if TYPE_CHECKING:
    from collections.abc import Callable

    import psutil

    T = TypeVar("T")

_HAS_PROCFS: Final = BACK_END == "linux"

CAN_TRIM_HEAP: Final = BACK_END == "linux"
"""Whether `heap.trim_heap` may be able to return free heap memory to the operating system."""

PRESSURE_FILES: Final = ("/sys/fs/cgroup/cpu.pressure", "/proc/pressure/cpu") if _HAS_PROCFS else ()
"""The files that report CPU pressure (PSI) for the container and the host."""

RECEIVE_BUFFER_FILE: Final = "/proc/sys/net/core/rmem_max" if _HAS_PROCFS else ""
"""File with the maximum size of a socket's receive buffer, in bytes; empty if the system has none."""

OOM_SCORE_FILE: Final = "/proc/self/oom_score_adj"
"""File with the adjustment of this process's OOM score, which its children inherit."""

if sys.platform == "win32":
    _TICKS: Final = 0
else:
    _TICKS: Final = os.sysconf("SC_CLK_TCK")
_M_MMAP_THRESHOLD: Final = -3
_TIME_ERROR: Final = 5
_TIMEX_SIZE: Final = 512
_BOOT_KEY: Final = r"SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management\PrefetchParameters"
_STATES: Final = {"running": "R", "disk-sleep": "D", "stopped": "T", "zombie": "Z"}

Limit = Literal["open_files", "cpu_seconds", "address_space"]


# --- the host ---------------------------------------------------------------------------------------------------------


def suspended_seconds() -> float:
    """Return the seconds that the monotonic clock missed while the host was suspended. On Windows it misses none."""
    with suppress(AttributeError, OSError):
        if sys.platform == "darwin":
            return time.clock_gettime(time.CLOCK_MONOTONIC_RAW) - time.clock_gettime(time.CLOCK_UPTIME_RAW)
        if sys.platform == "linux":
            return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    return 0.0


def is_clock_synchronized() -> bool | None:
    """Return whether a time daemon sets the wall clock, or None if the system does not show it."""
    state = libc.call("adjtimex", libc.buffer(_TIMEX_SIZE)) if BACK_END == "linux" else None
    return None if state is None or state < 0 else state != _TIME_ERROR


def lacks_address(address: str) -> bool:
    """Return whether no interface of the host has this IP address. Return False if the kernel does not say."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((address, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def boot_id() -> str:
    """Return an ID that changes at every boot, or "" if the system does not provide one."""
    # The boot time of psutil would not do: it moves when the clock is set, which a rollout would take for a reboot.
    with suppress(OSError):
        if sys.platform == "win32":
            with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, _BOOT_KEY) as key:
                return str(winreg.QueryValueEx(key, "BootId")[0])
        if _HAS_PROCFS:
            # After a failed read, the agent would assume a reboot, and drop registrations.
            return read_with_retries(Path("/proc/sys/kernel/random/boot_id").read_bytes).decode("ascii").strip()
        text, size = libc.buffer(64), libc.buffer(8)
        if text and size:
            size.raw = len(text).to_bytes(8, sys.byteorder)
            libc.call("sysctlbyname", b"kern.bootsessionuuid", text, size, None, None)
            return text.value.decode("ascii")
    return ""


def network_identity() -> str:
    """Return a string that identifies this process's network namespace; empty if the system has no namespaces.

    If procfs hides the namespace, each call returns a new random string.
    """
    if not _HAS_PROCFS:
        return ""
    try:
        return str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return os.urandom(8).hex()


# --- any process ------------------------------------------------------------------------------------------------------


def _ask_psutil(pid: int, read: Callable[[psutil.Process], T]) -> T | None:
    import psutil

    try:
        return read(psutil.Process(pid or None))
    except (psutil.Error, OSError):
        return None


def read_stat(pid: int) -> dict[int, bytes]:
    """Return fields 3 onward of /proc/PID/stat, numbered as in proc(5). Raise OSError if the file is unreadable.

    The pid 0 means this process.
    """
    # The second field, the name, is in parentheses and may contain anything.
    return dict(enumerate(Path(f"/proc/{pid or 'self'}/stat").read_bytes().rpartition(b")")[2].split(), 3))


def read_state(pid: int) -> str:
    """Return the state of a process as a letter, as `ps` shows it; empty if it is gone or hidden.

    macOS and Windows show a sleeping process as `R`, too.
    """
    if not _HAS_PROCFS:
        return _ask_psutil(pid, lambda process: _STATES.get(process.status(), "S")) or ""
    try:
        return read_stat(pid)[3].decode()
    except (OSError, KeyError):
        return ""


def read_start(pid: int) -> float | None:
    """Return a process's start time, in system-specific units; None if it has exited or the time is unavailable."""
    if not _HAS_PROCFS:
        return None if read_state(pid) == "Z" else _ask_psutil(pid, lambda process: float(process.create_time()))
    try:
        fields = read_stat(pid)
        return None if fields[3] == b"Z" else float(fields[22])
    except (OSError, KeyError, ValueError):
        return None


def read_age(pid: int) -> float | None:
    """Return a process's age in seconds, or None if unavailable."""
    if not _HAS_PROCFS:
        return _ask_psutil(pid, lambda process: max(0.0, time.time() - process.create_time()))
    try:
        return time.monotonic() + suspended_seconds() - int(read_stat(pid)[22]) / _TICKS
    except (OSError, KeyError, ValueError):
        return None


def read_cpu_seconds(pid: int) -> float | None:
    """Return the CPU time of all threads of a process, or None if the system does not show it."""
    if not _HAS_PROCFS:
        return _ask_psutil(pid, lambda process: float(sum(process.cpu_times()[:2])))
    try:
        fields = read_stat(pid)
        return (int(fields[14]) + int(fields[15])) / _TICKS
    except (OSError, KeyError, ValueError):
        return None


def read_cpu_times(pid: int) -> tuple[float, float]:
    """Return the seconds a process has spent running and waiting for a CPU; 0.0 if the kernel does not track them.

    On Linux, only the main thread counts.
    """
    if not _HAS_PROCFS:
        return read_cpu_seconds(pid) or 0.0, 0.0
    # This runs often while the host is busy, so it uses no file object.
    try:
        descriptor = os.open(f"/proc/{pid}/schedstat", os.O_RDONLY)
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
    """Return a process's memory use in bytes, or None if unavailable.

    Linux divides shared pages among the processes that share them (PSS). Other systems report RSS.
    """
    if not _HAS_PROCFS:
        return _ask_psutil(pid, lambda process: process.memory_info().rss)
    try:
        found = re.search(rb"(?m)^Pss: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_bytes())
    except OSError:
        return None
    return None if found is None else int(found[1]) * 1024


# --- this process -----------------------------------------------------------------------------------------------------


def hard_limit(kind: Limit) -> int | None:
    """Return the value up to which this process may raise a resource limit, or None if it is unlimited."""
    if sys.platform != "win32":
        names = {"open_files": resource.RLIMIT_NOFILE, "cpu_seconds": resource.RLIMIT_CPU}
        hard = resource.getrlimit(names.get(kind, resource.RLIMIT_AS))[1]
        if hard != resource.RLIM_INFINITY:
            return hard
    return None


def allow_cpu_seconds(seconds: int) -> None:
    """Set the CPU limit so that this process gets SIGXCPU after `seconds` more CPU time, plus up to one second.

    The hard limit still applies. Does nothing on Windows.
    """
    if sys.platform != "win32":
        hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
        soft = int(time.process_time()) + 1 + seconds
        resource.setrlimit(resource.RLIMIT_CPU, (soft if hard == resource.RLIM_INFINITY else min(soft, hard), hard))


own_cpu_time: Final = time.thread_time if _HAS_PROCFS else time.process_time
"""Return the CPU seconds of the calling thread on Linux, or of the process elsewhere.

In the main thread, this matches `read_cpu_times`.
"""


def usable_cpus() -> int:
    """Return the number of processors on which this process may run."""
    if sys.platform == "linux" and BACK_END == "linux":
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def add_nice(increment: int) -> int:
    """Add `increment` to this process's nice value, if permitted. Return the actual change.

    On Windows, only a negative `increment` has an effect, and the result is always 0.
    """
    if sys.platform == "win32":
        # A process below the normal priority would hardly run on a busy host, so the priority is only ever raised.
        if increment < 0:
            import psutil

            _ask_psutil(0, lambda process: process.nice(psutil.ABOVE_NORMAL_PRIORITY_CLASS))
        return 0
    before = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(OSError):  # no privilege to lower it
        os.setpriority(os.PRIO_PROCESS, 0, before + increment)
    return os.getpriority(os.PRIO_PROCESS, 0) - before


def resident_memory() -> int:
    """Return the resident memory of this process in bytes, or 0 if the system does not show it."""
    if sys.platform == "linux" and _HAS_PROCFS:
        with suppress(OSError, IndexError):
            return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    return read_pss(os.getpid()) or 0


def map_blocks_from(size: int) -> None:
    """Make glibc allocate blocks of at least `size` bytes with `mmap` instead of on the heap."""
    libc.call("mallopt", _M_MMAP_THRESHOLD, size)
