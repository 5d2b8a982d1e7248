"""Opens and replaces files at paths from the configuration, so that other users of the host cannot misuse the agent.

An agent may run as root, and its files may lie where another user can write. A link that this user makes there would
lead the agent to any file of the host. So links are followed only if root or the agent's own user made them.

Each component of a path is opened relative to the directory before it, and checked by its descriptor: nothing can be
exchanged between a check and its use.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from serfmp.system import files

PRIVATE_MODE: Final = 0o600

SOCKET_PATH_LIMIT: Final = 107
"""Maximum length of the path of a unix socket in bytes (`sun_path` without its terminator)."""

LINK_LIMIT: Final = 40
"""Maximum number of links in a path, the same as the kernel's."""

_EXISTING: Final = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
"""Flags to open a file that another user may have exchanged for a link, a pipe or a terminal."""

_REFUSALS: Final = frozenset(
    {errno.EACCES, errno.EBUSY, errno.EINVAL, errno.ENOTSUP, errno.EPERM, errno.EROFS, errno.EXDEV}
)
"""Errors after which another way to write a file may work. EINVAL: a user namespace does not know the owner."""

_STEM_LIMIT: Final = 230
"""Bytes of a file's name that are part of the name of its replacement, which must not exceed 255."""

_FILL_LIMIT: Final = 1024 * 1024
"""Maximum number of line ends that cover the rest of a longer content while a file is written in place."""


@contextmanager
def containing_directory(
    path: str, *, make_mode: int | None = None, private: bool = False
) -> Iterator[tuple[int, str]]:
    """Yield a descriptor of the directory that holds a file, and the name of the file in it. Raise OSError.

    The name is that of no link, so open it with `O_NOFOLLOW`; the file need not exist. `make_mode` creates missing
    directories. `private` refuses a path on which another user could exchange a directory. The descriptor only serves
    as `dir_fd`.
    """
    names = _reversed_names(path)
    opened = [files.open_directory("/" if path.startswith("/") else ".")]
    links = 0
    try:
        while True:
            while len(opened) > 1:
                os.close(opened.pop(0))
            directory, name = opened[-1], names.pop()
            try:
                entry = files.open_entry(name, directory)
            except FileNotFoundError:
                if not names:
                    break
                if make_mode is None:
                    raise
                with suppress(FileExistsError):
                    os.mkdir(name, make_mode, dir_fd=directory)
                entry = files.open_entry(name, directory)
            opened.append(entry)
            status = os.fstat(entry)
            is_link = stat.S_ISLNK(status.st_mode)
            if is_link and not files.has_kernel_links(directory):
                _require_own_link(status)
                links += 1
                if links > LINK_LIMIT:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                target = files.read_link(entry)
                names += _reversed_names(target)
                opened.append(files.open_directory("/") if target.startswith("/") else os.dup(directory))
                continue
            if not names:
                break
            if is_link:
                opened.append(files.open_directory(name, directory))
            if private:
                _require_private(opened[-1])
        yield directory, name
    finally:
        for descriptor in opened:
            os.close(descriptor)


def open_file(path: str, flags: int, mode: int = PRIVATE_MODE) -> int:
    """Open a file as `os.open` does. Raise OSError, also for a link of another user."""
    with containing_directory(path) as (directory, name):
        # Links such as /proc/self/fd/1 have no path that could be resolved here.
        follow = 0 if files.has_kernel_links(directory) else os.O_NOFOLLOW
        return os.open(name, flags | follow | os.O_CLOEXEC | os.O_NOCTTY, mode, dir_fd=directory)


def replace_file(
    path: str,
    content: bytes,
    *,
    mode: int | None = None,
    uid: int = -1,
    gid: int = -1,
    default_mode: int = PRIVATE_MODE,
    mtime: float | None = None,
) -> int:
    """Give a text file a new content, and sync it to the disk. Return a descriptor at its end; the caller closes it.

    The file keeps owner, group, mode, access list and other extended attributes, unless `mode`, `uid` or `gid` are
    given. A file that did not exist gets `default_mode`. `mtime` is its time of modification, if we may set that.

    The first of these ways that the system allows is taken:

    1. A new file is renamed over the old one, which is atomic.
    2. The file is written in place: it is mounted alone, its directory is protected, or a new file cannot get its owner
       or its attributes.
    3. A new file of our own user is renamed over the old one, which we may not write.

    Only one process may replace a file at a time. Raise OSError, also for a device, a pipe or a link of another user.
    The file is then unchanged, unless only the last sync failed.
    """
    with containing_directory(path) as (directory, name):
        old = _regular_file(directory, name)
        if old is None:
            rights = _Rights(default_mode if mode is None else mode, uid, gid, mtime)
            return _exchange(directory, name, content, lambda descriptor: _set_rights(descriptor, rights))
        kept = _Rights(
            old.st_mode & 0o777 if mode is None else mode,
            old.st_uid if uid == -1 else uid,
            old.st_gid if gid == -1 else gid,
            mtime,
        )
        # Without its group or its access list, the group bits of the old mode would apply to other users.
        required = _Rights(old.st_mode & 0o707 if mode is None else mode, uid, gid, mtime)
        refusals = []
        for way in (
            partial(_exchange, directory, name, content, partial(_inherit, directory, name, kept)),
            partial(_overwrite, directory, name, content, kept),
            partial(_exchange, directory, name, content, partial(_take_over, directory, name, kept, required)),
        ):
            try:
                return way()
            except OSError as error:
                if not _is_refusal(error):
                    raise
                refusals.append(error)
        raise refusals[1]  # "read-only file system" of the file itself says more than "busy" of the rename


def exchange_file(path: str, content: bytes, *, make_mode: int | None = None) -> None:
    """Replace a file atomically by a private one, and sync both it and its directory. Raise OSError.

    Unlike `replace_file`, it never writes in place. `make_mode` creates missing directories.
    """
    with containing_directory(path, make_mode=make_mode) as (directory, name):
        os.close(_exchange(directory, name, content, lambda _descriptor: None))


def is_own_file(directory: int, name: str) -> bool:
    """Return whether a name is a regular file of root or of the agent's user. Raise OSError."""
    status = os.stat(name, dir_fd=directory, follow_symlinks=False)
    return stat.S_ISREG(status.st_mode) and _is_own(status.st_uid)


def _reversed_names(path: str) -> list[str]:
    return [name for name in reversed(path.split("/")) if name] or ["."]


def _is_own(user: int) -> bool:
    return user in {0, os.geteuid()} or user == files.unmapped_user()


def _require_own_link(status: os.stat_result) -> None:
    if not _is_own(status.st_uid):
        text = f"a link in this path belongs to another user (uid {status.st_uid}); name the path without the link"
        raise PermissionError(errno.EACCES, text)


def _require_private(directory: int) -> None:
    """Raise PermissionError if another user may exchange what is in a directory."""
    status = os.fstat(directory)
    mode = stat.S_IMODE(status.st_mode)
    if not _is_own(status.st_uid):
        reason = f"belongs to another user (uid {status.st_uid})"
    elif mode & stat.S_ISVTX or not (
        mode & stat.S_IWOTH or (mode & stat.S_IWGRP and files.has_other_members(status.st_gid))
    ):
        return
    else:
        reason = f"can be written by other users (mode {mode:04o})"
    raise PermissionError(errno.EACCES, f"'{files.path_of(directory)}' {reason}")


# --- replacing --------------------------------------------------------------------------------------------------------


class _Rights(NamedTuple):
    """What a file gets beside its content. -1 and None leave it as it is."""

    mode: int
    uid: int
    gid: int
    mtime: float | None


def _regular_file(directory: int, name: str) -> os.stat_result | None:
    """Return the status of a file, or None if there is none. Raise OSError if it is no regular file."""
    try:
        return _require_regular(os.stat(name, dir_fd=directory, follow_symlinks=False))
    except FileNotFoundError:
        return None


def _require_regular(status: os.stat_result) -> os.stat_result:
    if stat.S_ISDIR(status.st_mode):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
    if not stat.S_ISREG(status.st_mode):
        raise OSError(errno.EINVAL, "it is a device, a pipe or a socket, not a regular file")
    return status


def _is_refusal(error: OSError) -> bool:
    return error.errno in _REFUSALS


def _exchange(place: int, name: str, content: bytes, set_rights: Callable[[int], None]) -> int:
    """Write a new file beside the old one, and rename it. Return its descriptor."""
    stem = os.fsdecode(os.fsencode(name)[:_STEM_LIMIT])
    new = f".{stem}.{os.urandom(8).hex()}.new"
    directory = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=place)
    try:
        _remove_unfinished(directory, stem)
        descriptor = os.open(new, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE_MODE, dir_fd=directory)
        try:
            _write_at(descriptor, content, 0)
            set_rights(descriptor)
            os.fsync(descriptor)
            os.replace(new, name, src_dir_fd=directory, dst_dir_fd=directory)
            sync_directory(directory)
        except BaseException:
            os.close(descriptor)
            with suppress(OSError):
                os.unlink(new, dir_fd=directory)
            raise
        return descriptor
    finally:
        os.close(directory)


def sync_directory(place: int) -> None:
    """Write the entries of a directory to the disk, if its file system can. Raise OSError."""
    directory = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=place)
    try:
        os.fsync(directory)
    except OSError as error:
        if not _is_refusal(error):  # some network file systems cannot do it
            raise
    finally:
        os.close(directory)


def _remove_unfinished(directory: int, stem: str) -> None:
    """Remove new files that a killed process had not yet put in place."""
    unfinished = re.compile(rf"\.{re.escape(stem)}\.[0-9a-f]{{16}}\.new")
    for entry in os.listdir(directory):
        if unfinished.fullmatch(entry):
            with suppress(OSError):
                os.unlink(entry, dir_fd=directory)


def _overwrite(directory: int, name: str, content: bytes, rights: _Rights) -> int:
    """Write a file in place. Return its descriptor.

    The file first grows by line ends, so a full disk is noticed before old content is touched. A shorter content is
    filled up with line ends until the file is cut. So a process that is killed between two steps leaves the old text or
    the new one, with empty lines after it.
    """
    descriptor = os.open(name, os.O_RDWR | _EXISTING, dir_fd=directory)
    with ExitStack() as undo:
        undo.callback(os.close, descriptor)
        old = _require_regular(os.fstat(descriptor))
        filled = content.ljust(min(old.st_size, len(content) + _FILL_LIMIT), b"\n")
        undo.callback(_restore, descriptor, os.pread(descriptor, len(filled), 0), old)
        _set_rights(descriptor, rights._replace(mtime=None))
        if len(filled) > old.st_size:
            _write_at(descriptor, b"\n" * (len(filled) - old.st_size), old.st_size)
            os.fsync(descriptor)  # network file systems report a full disk only here
        _write_at(descriptor, filled, 0)
        os.ftruncate(descriptor, len(content))
        with suppress(PermissionError):  # only the owner may set the time
            _set_rights(descriptor, rights)
        os.lseek(descriptor, 0, os.SEEK_END)
        os.fsync(descriptor)
        undo.pop_all()
    return descriptor


def _restore(descriptor: int, beginning: bytes, old: os.stat_result) -> None:
    """Undo a write in place as far as possible. Where a file system copies on write, even overwriting needs space."""
    with suppress(OSError):
        os.ftruncate(descriptor, old.st_size)
        _write_at(descriptor, beginning, 0)
    with suppress(OSError):
        _set_rights(descriptor, _Rights(stat.S_IMODE(old.st_mode), old.st_uid, old.st_gid, old.st_mtime))


def _write_at(descriptor: int, data: bytes, offset: int) -> None:
    os.lseek(descriptor, offset, os.SEEK_SET)
    left = memoryview(data)
    while left:
        left = left[os.write(descriptor, left) :]


def _set_rights(descriptor: int, rights: _Rights, attributes: Mapping[str, bytes] | None = None) -> None:
    """Change the rights that differ. The owner comes last, because only the owner may change the others."""
    status = os.fstat(descriptor)
    if rights.gid not in {-1, status.st_gid}:
        os.fchown(descriptor, -1, rights.gid)
    if attributes is not None:
        files.write_attributes(descriptor, attributes)
    if rights.mode != stat.S_IMODE(os.fstat(descriptor).st_mode):
        os.fchmod(descriptor, rights.mode)
    if rights.mtime is not None:
        os.utime(descriptor, (rights.mtime, rights.mtime))
    if rights.uid not in {-1, status.st_uid}:
        os.fchown(descriptor, rights.uid, -1)


def _inherit(directory: int, name: str, rights: _Rights, descriptor: int) -> None:
    """Give a new file these rights, and the extended attributes of the file that it replaces."""
    old = os.open(name, os.O_RDONLY | _EXISTING, dir_fd=directory)
    try:
        _set_rights(descriptor, rights, files.read_attributes(old))
    finally:
        os.close(old)


def _take_over(directory: int, name: str, kept: _Rights, required: _Rights, descriptor: int) -> None:
    """Give a new file group and attributes of the old one if that is allowed, and else only the `required` rights."""
    try:
        _inherit(directory, name, kept._replace(uid=required.uid), descriptor)
    except OSError as error:
        if not _is_refusal(error):
            raise
        _set_rights(descriptor, required)
