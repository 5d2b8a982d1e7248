"""Writes rendered files, with the same safeguards as the agent's own files (`serfmp.system.paths`).

`.NAME.lock` beside the file belongs to one renderer at a time, and contains the saved `RenderState` as JSON.
Format 1 is empty, or has `reload` while a reload is pending. `.NAME.new` holds new content while the
template's check command validates it. If the renderer cannot write to the directory, these two helper files go in a
private temporary directory.
"""

from __future__ import annotations

import errno
import json
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from serfmp.config.template import Template
from serfmp.config.text_files import read_bytes
from serfmp.errors import UserError
from serfmp.render.plan import RenderState
from serfmp.system.files import NONBLOCK, find_group, find_name_fault, find_user, lock, own_user, set_rights
from serfmp.system.paths import containing_directory, open_file, replace_file, temporary_base, write_at
from serfmp.system.survivors import Survivors
from serfmp.text.digests import short_digest

SIZE_LIMIT: Final = 256 * 1024 * 1024
"""Maximum size in bytes of a rendered file, and of the render state saved in its lock file."""

NEW_MODE: Final = 0o644


class LockedError(UserError):
    """Another renderer has locked the output file."""


class Destination:
    """A rendered file on disk. Call `open` before each render, because links and directories may change."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.state = RenderState()
        self._lock = -1
        self._stem = ""
        """Path of the lock file without `.lock`."""

    def open(self, *, locks: bool = True) -> None:
        """Lock the output file and load its saved render state.

        Raise `LockedError` if another renderer holds the lock, and `UserError` if the path is unusable.
        """
        if fault := find_name_fault(self.path):
            raise UserError(f"cannot write {self.path!r}: {fault}")
        with _explained("write", self.path), containing_directory(self.path) as (directory, name):
            with suppress(FileNotFoundError):
                if not stat.S_ISREG(os.stat(name, dir_fd=directory).st_mode):
                    raise UserError(f"cannot write {self.path}: it is not a regular file")
            real = Path(self.path).resolve()
            stem = str(real.with_name(f".{real.name}"))
            if not os.access(real.parent, os.W_OK) and not os.access(f"{stem}.lock", os.W_OK):
                stem = f"{temporary_base()}/serfmp-render-{own_user()}/{short_digest(bytes(real))}"
                with containing_directory(stem, make_mode=0o700, private=True):
                    pass
        with _explained("open", f"{stem}.lock"):
            self._open_lock(stem, locks)

    def _open_lock(self, stem: str, locks: bool) -> None:
        flags = os.O_RDWR | os.O_CREAT if locks else os.O_RDONLY
        try:
            descriptor = open_file(f"{stem}.lock", flags | NONBLOCK)
        except (FileNotFoundError, PermissionError):
            if locks:
                raise
            return
        with open(descriptor, "rb") as file:  # noqa: PTH123  a descriptor
            if self._lock >= 0 and os.path.sameopenfile(descriptor, self._lock):
                return
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
                raise OSError(errno.EINVAL, "it is not a regular file, or has hard links; remove it")
            try:
                if locks:
                    lock(descriptor, wait=False)
            except BlockingIOError:
                raise LockedError(f"{self.path}: another renderer is already managing this file") from None
            size = os.fstat(descriptor).st_size  # `read` allocates all that it is asked for
            known, self.state = self.state, _decode(file.read(min(size, SIZE_LIMIT)))
            self.close()
            self._lock, self._stem = os.dup(descriptor), stem
        if locks and self.state == RenderState():
            self._store(known)  # the lock file was removed, or the path leads to a new directory

    def close(self) -> None:
        """Unlock the output file."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def remember(self, state: RenderState) -> None:
        """Save the render state, except for `state.survivors`, which only `note_killed` may update."""
        self._store(replace(state, survivors=self.state.survivors))

    def find_refusal(self, command: str) -> str:
        """Return an error message if unkillable processes from earlier runs block `command`, or ""."""
        return Survivors(self.state.survivors.get(_digest(command), ())).find_refusal()

    def note_killed(self, command: str, pids: Iterable[int]) -> None:
        """Save the pids of a command being killed, so that a later renderer process can check for survivors."""
        found = {key: Survivors(runs) for key, runs in self.state.survivors.items()}
        for survivors in found.values():
            survivors.forget_ended()
        found.setdefault(_digest(command), Survivors()).add(pids)
        with suppress(UserError):  # the attempt must go on, to restore its files
            self._store(replace(self.state, survivors={key: one.runs for key, one in found.items() if one.runs}))

    def _store(self, state: RenderState) -> None:
        if state != self.state:
            data = json.dumps(msgspec.structs.asdict(state), default=sorted).encode()  # sets become lists
            with _explained("write", f"{self._stem}.lock"):
                # It grows first, so that a full disk leaves the old state. Blanks behind JSON are valid.
                size = os.fstat(self._lock).st_size
                write_at(self._lock, b" " * (len(data) - size), size)
                write_at(self._lock, data.ljust(size), 0)
                os.ftruncate(self._lock, len(data))
            self.state = state

    def read(self) -> tuple[bytes | None, int]:
        """Return the file's content (None if missing) and saved version number. If none was saved, use the mtime."""
        with _explained("read", self.path), suppress(FileNotFoundError):
            content = read_bytes(self.path, SIZE_LIMIT, opener=open_file, regular_only=True)
            return content, self.state.serial or int(Path(self.path).stat().st_mtime)
        return None, self.state.serial or 0

    def has_rights(self, template: Template) -> bool:
        """Return whether the file has the mode and owner configured for its template."""
        with _explained("read", self.path):
            status = Path(self.path).stat()
        user, group = find_owner(template.owner)
        has_owner = user in {-1, status.st_uid} and group in {-1, status.st_gid}
        return has_owner and template.mode in {None, stat.S_IMODE(status.st_mode)}

    def write(self, content: bytes, template: Template) -> None:
        """Replace the file."""
        if len(content) > SIZE_LIMIT:  # the next render could not read it
            raise UserError(
                f"cannot write {self.path}: it would have {len(content)} bytes; the maximum is {SIZE_LIMIT}"
            )
        uid, gid = find_owner(template.owner)
        with _explained("write" if not template.owner else f"write a file owned by {template.owner} to", self.path):
            os.close(replace_file(self.path, content, mode=template.mode, uid=uid, gid=gid, default_mode=NEW_MODE))

    def remove(self) -> None:
        """Remove the file, but not a link that leads to it."""
        with _explained("remove", self.path), containing_directory(self.path) as (directory, name):
            os.unlink(name, dir_fd=directory)

    def back_up(self, content: bytes, template: Template) -> None:
        """Save `content` beside the output file, with a `.bak` suffix."""
        self._write_beside(f"{Path(self.path).resolve()}.bak", content, template)

    def _write_beside(self, path: str, content: bytes, template: Template) -> None:
        """Create `path` with the output file's owner and mode. If that is denied, only its owner can read `path`."""
        (uid, gid), mode = find_owner(template.owner), NEW_MODE
        with _explained("write", path), ExitStack() as stack:
            Path(path).unlink(missing_ok=True)
            new = replace_file(path, content)
            stack.callback(os.close, new)
            with suppress(PermissionError):
                with suppress(FileNotFoundError):
                    old = open_file(self.path, os.O_RDONLY | NONBLOCK)
                    stack.callback(os.close, old)
                    status = os.fstat(old)
                    mode = status.st_mode & 0o777
                    set_rights(new, None, status.st_uid, status.st_gid, like=old)
                set_rights(new, None, uid, gid)
                set_rights(new, mode if template.mode is None else template.mode)

    @contextmanager
    def stage(self, content: bytes, template: Template) -> Iterator[str]:
        """Yield the path of a temporary file with this content and the destination's intended owner and mode."""
        path = Path(f"{self._stem}.new")
        try:
            self._write_beside(str(path), content, template)
            yield str(path)
        finally:
            with suppress(OSError):
                path.unlink()


def find_owner(text: str) -> tuple[int, int]:
    """Resolve `USER:GROUP` to (uid, gid), with -1 for an omitted part. Raise `UserError` for unknown names."""
    user, _, group = text.partition(":")
    try:
        return find_user(user) if user else -1, find_group(group) if group else -1
    except KeyError:
        raise UserError(f"owner '{text}': no such user or group") from None


def _digest(command: str) -> str:
    return short_digest(command.encode(errors="surrogateescape"))


def _decode(stored: bytes) -> RenderState:
    """Decode the saved render state. Unparsable text is taken to mean that the reload command must still run."""
    try:
        return msgspec.convert(json.loads(stored), RenderState)
    except (ValueError, RecursionError):
        return RenderState(is_owed=bool(stored.strip()))


@contextmanager
def _explained(action: str, path: str) -> Iterator[None]:
    try:
        yield
    except (OSError, OverflowError) as error:
        raise UserError(f"cannot {action} {path}: {getattr(error, 'strerror', None) or error}") from None
