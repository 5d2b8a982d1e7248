"""Finds programs on the system disk, the file systems of `/` and `/usr`, without touching any other mount.

Any other mount may hang, and even `stat` would then block. So paths are resolved here, one name at a time, and each
name is looked up in the mount table before the kernel sees it.
"""

from __future__ import annotations

import errno
import os
import re
import select
import sys
from contextlib import suppress
from typing import Final

assert sys.platform != "win32"

_MOUNT_TABLE: Final = "/proc/self/mountinfo"
_INTERPRETER: Final = re.compile(rb"#![ \t]*([^ \t\n\0]+)")
_ELF: Final = b"\x7fELF"

_HEAD: Final = 256
"""Bytes that the kernel reads to decide how to execute a file."""

_PATH_STEPS: Final = 128
"""Maximum number of path components to resolve, which guards against symlink loops."""


class SystemDisk:
    """Finds programs on the `/` and `/usr` file systems. Raises OSError if the mount table is unavailable."""

    def __init__(self) -> None:
        self._table = os.open(_MOUNT_TABLE, os.O_RDONLY)
        self._changes = select.poll()
        self._changes.register(self._table, select.POLLPRI)
        self._other_mounts: set[bytes] | None = None

    def close(self) -> None:
        """Close the mount table's file descriptor."""
        os.close(self._table)

    def is_working_directory(self, path: bytes) -> bool:
        """Return whether an absolute path is known to lead to the working directory."""
        try:
            here = os.getcwdb()  # noqa: PTH109  bytes
            return path == here or (path.startswith(b"/") and _resolve(path, self._read_mounts()) == here)
        except OSError:
            return False

    def find(self, program: bytes, path: bytes) -> bytes | None:
        """Return the path of `program`, searching `path` as a shell does.

        Only ELF binaries and scripts with an ELF `#!` interpreter are accepted. Return None if there is no such
        program, or if the lookup would leave the `/` and `/usr` file systems.
        """
        with suppress(OSError):
            other_mounts = self._read_mounts()
            file, head = _search(program, path, other_mounts)
            if interpreter := _INTERPRETER.match(head):
                head = _read_head(interpreter[1], other_mounts)
            # Any other format has an interpreter whose place is unknown.
            return file if head.startswith(_ELF) else None
        return None

    def _read_mounts(self) -> set[bytes]:
        if self._changes.poll(0):
            self._other_mounts = None
        if self._other_mounts is None:
            self._other_mounts = _list_other_mounts()
        return self._other_mounts


def _list_other_mounts() -> set[bytes]:
    with open(_MOUNT_TABLE, "rb") as file:  # noqa: PTH123
        mounts = [(fields[4], fields[2]) for fields in (line.split(b" ") for line in file)]
    # By device, because a systemd sandbox mounts many directories of the same disk again.
    own = {device for place, device in mounts if place in {b"/", b"/usr"}}
    return {place.decode("unicode_escape").encode("latin-1") for place, device in mounts if device not in own}


def _search(program: bytes, path: bytes, other_mounts: set[bytes]) -> tuple[bytes, bytes]:
    """Return a program's path and first bytes. Raise OSError if the lookup fails."""
    if b"/" in program:
        return program, _read_head(program, other_mounts)
    for directory in path.split(b":"):
        if not directory:  # the working directory, or the shell's default path
            break
        file = directory + b"/" + program
        with suppress(FileNotFoundError):
            return file, _read_head(file, other_mounts)
    raise FileNotFoundError


def _read_head(file: bytes, other_mounts: set[bytes]) -> bytes:
    descriptor = os.open(_resolve(file, other_mounts), os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        return os.pread(descriptor, _HEAD, 0)
    finally:
        os.close(descriptor)


def _resolve(file: bytes, other_mounts: set[bytes]) -> bytes:
    """Resolve a path's symlinks. Raise OSError on failure, or on reaching any of `other_mounts`."""
    absolute = file if file.startswith(b"/") else os.getcwdb() + b"/" + file  # noqa: PTH109  bytes
    resolved, names = b"", absolute.split(b"/")
    for _ in range(_PATH_STEPS):
        if not names:
            return resolved
        name = names.pop(0)
        if name == b"..":
            resolved = resolved.rpartition(b"/")[0]
        elif name not in {b"", b"."}:
            place = resolved + b"/" + name
            if place in other_mounts:
                raise OSError(errno.EXDEV, "on another mount")
            if target := _read_link(place):
                resolved = b"" if target.startswith(b"/") else resolved
                names[:0] = target.split(b"/")
            else:
                resolved = place
    raise OSError(errno.ELOOP, "too many links")


def _read_link(place: bytes) -> bytes:
    """Return a symlink's target, or b"" for other files. Raise OSError if the path is inaccessible."""
    try:
        return os.readlink(place)  # noqa: PTH115  bytes
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return b""
