"""The calls for files that differ between systems: entries of paths, owners, extended attributes and locks.

`serfmp.paths` builds on them. All functions raise OSError.
"""

from __future__ import annotations

import errno
import fcntl
import grp
import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

_ACCESS_LIST: Final = "system.posix_acl_access"

_OF_CONTENT: Final = frozenset({"security.capability", "security.evm", "security.ima"})
"""Attributes that vouch for the content of a file, and so are not valid for another content."""


def open_entry(name: str, directory: int) -> int:
    """Return a descriptor that identifies an entry of a directory, also a link. It needs no right to read."""
    return os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)


def open_directory(name: str, directory: int | None = None) -> int:
    """Return a descriptor of a directory that only serves as `dir_fd`. Links are followed."""
    return os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=directory)


def read_link(entry: int) -> str:
    """Return the target of a link that `open_entry` has opened."""
    return os.readlink("", dir_fd=entry)


def path_of(descriptor: int) -> str:
    """Return the path of an open file, for a message."""
    return str(Path(f"/proc/self/fd/{descriptor}").readlink())


def has_kernel_links(directory: int) -> bool:
    """Return whether the links in a directory are the kernel's, such as /proc/self/fd/1. Only it can follow them."""
    try:
        return os.fstat(directory).st_dev == os.stat("/proc").st_dev  # noqa: PTH116  beside a descriptor
    except FileNotFoundError:
        return False


def unmapped_user() -> int | None:
    """Return the uid under which a user namespace shows the host's root, if it belongs to no user of the namespace."""
    try:
        unmapped = int(Path("/proc/sys/kernel/overflowuid").read_text())
        ranges = [line.split() for line in Path("/proc/self/uid_map").read_text().splitlines()]
    except OSError:
        return None
    is_mapped = any(int(first) <= unmapped < int(first) + int(count) for first, _on_host, count in ranges)
    return None if is_mapped else unmapped


def find_user(name: str) -> int:
    """Return the uid of a name or a number. Raise KeyError."""
    return int(name) if name.isdecimal() else pwd.getpwnam(name).pw_uid


def find_group(name: str) -> int:
    """Return the gid of a name or a number. Raise KeyError."""
    return int(name) if name.isdecimal() else named_group(name)


def named_group(name: str) -> int:
    """Return the gid of a name. Raise KeyError."""
    return grp.getgrnam(name).gr_gid


def has_other_members(group: int) -> bool:
    """Return whether a group has other members than root and the user of this process.

    Only a group with the name of one of these users can have none.
    """
    names = set()
    for user in (0, os.geteuid()):
        with suppress(KeyError):
            names.add(pwd.getpwuid(user).pw_name)
    try:
        found = grp.getgrgid(group)
    except KeyError:
        return True
    return found.gr_name not in names or not names.issuperset(found.gr_mem)


def read_attributes(descriptor: int) -> dict[str, bytes]:
    """Return the extended attributes of a file, including its access list; none if the system has no such thing."""
    if not hasattr(os, "listxattr"):
        return {}
    try:
        names = os.listxattr(descriptor)
    except OSError as error:
        if error.errno in {errno.ENOTSUP, errno.ENOSYS}:
            return {}
        raise
    return {name: os.getxattr(descriptor, name) for name in names if name not in _OF_CONTENT}


def write_attributes(descriptor: int, attributes: Mapping[str, bytes]) -> None:
    """Give a new file these extended attributes. It loses an access list that it has inherited from its directory."""
    present = read_attributes(descriptor)
    if _ACCESS_LIST in present and _ACCESS_LIST not in attributes:
        os.removexattr(descriptor, _ACCESS_LIST)
    # The access list comes last: it may take away the right to write, which the other attributes need.
    for name in sorted(attributes, key=lambda name: name == _ACCESS_LIST):
        if present.get(name) != attributes[name]:
            os.setxattr(descriptor, name, attributes[name])


def lock(descriptor: int, *, wait: bool = True) -> None:
    """Lock a file until it is closed. Without `wait`, raise BlockingIOError if another process has the lock."""
    fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
