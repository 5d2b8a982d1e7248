"""Windows job objects: sets of processes that automatically include their descendants.

The exception is a process that is started with `CREATE_BREAKAWAY_FROM_JOB`, as a daemon is. All our jobs allow
breakaway, because a single nested job that forbids it would trap the daemon.
"""

from __future__ import annotations

import ctypes
import struct
import sys
import weakref
from ctypes import wintypes
from typing import Final

from serfmp.system.windows import api

assert sys.platform == "win32"

_BASIC_ACCOUNTING_INFORMATION: Final = 1
_EXTENDED_LIMIT_INFORMATION: Final = 9
_BREAKAWAY_OK: Final = 0x0800
_KILL_ON_JOB_CLOSE: Final = 0x2000
_SET_QUOTA_AND_TERMINATE: Final = 0x0101

_LIMITS: Final = struct.Struct("qqLNNLNLL6Q4N")
"""`JOBOBJECT_EXTENDED_LIMIT_INFORMATION`. Its third field is `LimitFlags`."""

_ACCOUNTING: Final = struct.Struct("4q4L")
"""`JOBOBJECT_BASIC_ACCOUNTING_INFORMATION`. Its second-to-last field is `ActiveProcesses`."""

_INFORMATION: Final = (wintypes.HANDLE, ctypes.c_int, wintypes.LPVOID, wintypes.DWORD)
_create: Final = api.declare("CreateJobObjectW", wintypes.HANDLE, wintypes.LPVOID, wintypes.LPCWSTR)
_set: Final = api.declare("SetInformationJobObject", wintypes.BOOL, *_INFORMATION)
_query: Final = api.declare("QueryInformationJobObject", wintypes.BOOL, *_INFORMATION, wintypes.LPVOID)
_open_process: Final = api.declare("OpenProcess", wintypes.HANDLE, wintypes.DWORD, wintypes.BOOL, wintypes.DWORD)
_assign: Final = api.declare("AssignProcessToJobObject", wintypes.BOOL, wintypes.HANDLE, wintypes.HANDLE)
_terminate: Final = api.declare("TerminateJobObject", wintypes.BOOL, wintypes.HANDLE, wintypes.UINT, failure=None)


class Job:
    """A job object.

    Unless `is_detached`, it kills its processes when freed or at process exit. Raises OSError if creation fails.
    """

    def __init__(self, *, is_detached: bool = False) -> None:
        self._handle = _create(None, None)
        weakref.finalize(self, api.close_handle, self._handle).atexit = False
        flags = _BREAKAWAY_OK if is_detached else _BREAKAWAY_OK | _KILL_ON_JOB_CLOSE
        limits = _LIMITS.pack(0, 0, flags, *[0] * 16)
        _set(self._handle, _EXTENDED_LIMIT_INFORMATION, limits, len(limits))

    def assign(self, pid: int) -> None:
        """Add a process to this job."""
        process = _open_process(_SET_QUOTA_AND_TERMINATE, False, pid)
        try:
            _assign(self._handle, process)
        finally:
            api.close_handle(process)

    def count_processes(self) -> int:
        """Return the number of processes that have not exited."""
        counts = ctypes.create_string_buffer(_ACCOUNTING.size)
        _query(self._handle, _BASIC_ACCOUNTING_INFORMATION, counts, len(counts), None)
        return int(_ACCOUNTING.unpack(counts.raw)[-2])

    def kill(self, code: int) -> None:
        """Kill all processes in the job, making them exit with `code`."""
        _terminate(self._handle, code)
