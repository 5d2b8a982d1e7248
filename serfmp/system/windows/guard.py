"""A guard on Windows: a job object, whose processes the kernel kills when its last handle is closed."""

from __future__ import annotations

import ctypes
import struct
import sys
from contextlib import suppress
from ctypes import wintypes
from typing import Final

from serfmp.system.windows import api

assert sys.platform == "win32"

_EXTENDED_LIMIT_INFORMATION: Final = 9
_KILL_ON_JOB_CLOSE: Final = 0x2000
_SET_QUOTA_AND_TERMINATE: Final = 0x0101

_LIMITS: Final = struct.Struct("qqLNNLNLL6Q4N")
"""`JOBOBJECT_EXTENDED_LIMIT_INFORMATION`. Its third field is `LimitFlags`."""

_create_job: Final = api.declare("CreateJobObjectW", wintypes.HANDLE, wintypes.LPVOID, wintypes.LPCWSTR)
_set_information: Final = api.declare(
    "SetInformationJobObject", wintypes.BOOL, wintypes.HANDLE, ctypes.c_int, wintypes.LPCVOID, wintypes.DWORD
)
_open_process: Final = api.declare("OpenProcess", wintypes.HANDLE, wintypes.DWORD, wintypes.BOOL, wintypes.DWORD)
_assign: Final = api.declare("AssignProcessToJobObject", wintypes.BOOL, wintypes.HANDLE, wintypes.HANDLE)


class Job:
    """A set of processes and their later descendants, which end with this object or process. Methods raise OSError."""

    def __init__(self) -> None:
        self.handle = _create_job(None, None)
        limits = _LIMITS.pack(0, 0, _KILL_ON_JOB_CLOSE, *[0] * 16)
        try:
            _set_information(self.handle, _EXTENDED_LIMIT_INFORMATION, limits, len(limits))
        except OSError:
            self.close()
            raise

    def assign(self, pid: int) -> None:
        """Add a process."""
        process = _open_process(_SET_QUOTA_AND_TERMINATE, False, pid)
        try:
            _assign(self.handle, process)
        finally:
            api.close_handle(process)

    def close(self) -> None:
        """Kill all processes. Later calls do nothing."""
        handle, self.handle = self.handle, 0
        if handle:
            api.close_handle(handle)


class Guard:
    """Creates its job with the first pid."""

    def __init__(self) -> None:
        self._job: Job | None = None

    def add(self, pid: int) -> None:
        """Kill this process and its descendants when this process dies."""
        with suppress(OSError):  # it has exited already
            self._job = self._job or Job()
            self._job.assign(pid)

    def remove(self, pid: int) -> None:
        """Do nothing: a process leaves its job when it exits."""

    def check(self) -> None:
        """Do nothing: a job cannot be killed."""
