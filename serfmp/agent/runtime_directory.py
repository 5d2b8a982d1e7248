"""The runtime directory of an agent, with the lock that allows one agent in it, and the lock of the snapshot.

    BASE/NAME/            0711   one agent
      agent.pid                  its pid, locked as long as it runs
      network                    link whose text names its network namespace
      bus/                0700   sockets between its processes
      public/             0750   sockets for monitors, of the group `monitor_group`

BASE is `-runtime-dir`, else `/run/serfmp` for root, else `$XDG_RUNTIME_DIR/serfmp`, else `~/.local/state/serfmp/run`,
else `/tmp/serfmp-UID` for a user without a writable home directory.

On its path, no directory or link may belong to a user other than root and the agent's own, and no directory may be
writable by others, unless it is sticky like `/tmp`. Otherwise another user could replace it by a directory of the host,
whose mode the agent would change and whose files it would remove.

NAME contains the node name and a digest of node name and bind address, so that several agents can run on a host. If the
path would be too long for a unix socket, it is only the digest. If an agent in another network namespace has the same
name and address, the digest of the later agent also covers its namespace.

Forked children do not inherit the lock, so it ends with the supervisor. Each start removes the directories in BASE
whose agents have ended.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from serfmp.config.build import default_runtime_dir, group_id
from serfmp.digest import short_digest
from serfmp.errors import UserError, system_error_text
from serfmp.paths import PRIVATE_MODE, SOCKET_PATH_LIMIT, containing_directory, open_file
from serfmp.system.descriptors import lock_for_process
from serfmp.system.host import network_identity

if TYPE_CHECKING:
    from serfmp.config.settings import AgentConfig

BASE_MODE: Final = 0o711
"""Other users can reach `public`, but not list the directory."""
BUS_MODE: Final = 0o700
PUBLIC_MODE: Final = 0o750
SNAPSHOT_DIRECTORY_MODE: Final = 0o755
"""Mode of missing directories on the path of a snapshot. The snapshot itself gets 0600."""

REMOVALS_S: Final = 0.2
"""Seconds after which a start leaves the remaining directories of ended agents to the next one. On tmpfs it removes
thousands in this time, on a slow disk at least one."""

LOCKED_S: Final = 0.5
"""Seconds for which another agent that removes a directory may keep it locked."""

_NAME: Final = re.compile(r"([A-Za-z0-9._-]{0,24}-)?[0-9a-f]{12}")
_LOCK: Final = "agent.pid"
_NETWORK: Final = "network"
_LONGEST_SOCKET: Final = len("/bus/consumers.4294967295")


class RuntimeDirectory:
    """The directory of a running agent. The constructor creates, empties and locks it, and raises `UserError`."""

    def __init__(self, config: AgentConfig) -> None:
        identity = f"{config.node}\n{config.bind_host}\n{config.bind_port}"
        try:
            self._open(config, identity)
        except _LockedError:
            if not self._is_of_another_network():
                raise
            self._open(config, f"{identity}\n{network_identity()}")

    def _open(self, config: AgentConfig, identity: str) -> None:
        base = Path(config.runtime_dir or default_runtime_dir()).absolute()
        digest = short_digest(identity.encode(errors="surrogateescape"))
        name = f"{re.sub('[^A-Za-z0-9.-]', '_', config.node)[:24]}-{digest}"
        if len(os.fsencode(base / name)) + _LONGEST_SOCKET > SOCKET_PATH_LIMIT:
            name = digest
        self.path = base / name
        self.bus = self.path / "bus"
        self.public = self.path / "public"
        self._group = config.monitor_group
        if len(os.fsencode(self.path)) + _LONGEST_SOCKET > SOCKET_PATH_LIMIT:
            raise UserError(
                f"the runtime directory '{self.path}' is too long for unix sockets "
                f"({SOCKET_PATH_LIMIT} bytes in all); choose a shorter one with -runtime-dir"
            )
        try:
            self._make()
            self._empty()
            with suppress(OSError):
                self._remove_abandoned()
        except OSError as error:
            if error.errno == errno.EMFILE:
                raise  # the fault is not the directory's
            raise UserError(
                f"cannot use the runtime directory '{self.path}': {error.strerror}; choose another with -runtime-dir"
            ) from error

    def _is_of_another_network(self) -> bool:
        """Return whether the agent that has locked the directory may be in another network namespace."""
        try:
            return str((self.path / _NETWORK).readlink()) != network_identity()
        except OSError:  # if the agent has our address, binding the sockets fails
            return True

    def _make(self) -> None:
        """Create and lock the directory. Try again while another agent is removing it."""
        limit = time.monotonic() + LOCKED_S
        while True:
            try:
                with self._directories() as (own, _bus, public):
                    self._lock = self._acquire(own)
                    if not (self.is_whole and os.fstat(self._lock.fileno()).st_nlink):
                        self._lock.close()
                        raise FileNotFoundError(errno.ENOENT, "another process removes it")
                    _note_network(own)
                    _give_to_group(public, self.public, self._group)
                    return
            except (FileNotFoundError, _LockedError):
                if time.monotonic() > limit:
                    raise
            time.sleep(LOCKED_S / 50)

    @contextmanager
    def _directories(self) -> Iterator[tuple[int, int, int]]:
        """Yield descriptors of the agent's directory, of `bus` and of `public`; create them if they are missing."""
        with (
            containing_directory(str(self.path), make_mode=BASE_MODE, private=True) as (base, name),
            _own_directory(base, name, BASE_MODE) as own,
            _own_directory(own, self.bus.name, BUS_MODE) as bus,
            _own_directory(own, self.public.name, PUBLIC_MODE) as public,
        ):
            yield own, bus, public

    @property
    def is_whole(self) -> bool:
        """Whether all directories exist."""
        return self.bus.is_dir() and self.public.is_dir()

    def has_sockets_of(self, detector: int) -> bool:
        """Return whether the sockets of this generation of the detector exist."""
        return all((self.bus / f"{name}.{detector}").exists() for name in ("packets", "network", "consumers"))

    def restore(self) -> None:
        """Create and lock the directory again. Raise OSError or `UserError`."""
        self._lock.close()
        self._make()

    def _acquire(self, directory: int) -> IO[str]:
        lock = _open_lock(directory, _LOCK)
        try:
            lock_for_process(lock)
        except OSError as error:
            lock.seek(0)
            owner = lock.read().strip() or "unknown"
            lock.close()
            raise _LockedError(
                f"an agent with this name and address runs already (pid {owner}, runtime directory '{self.path}')"
            ) from error
        lock.truncate(0)
        lock.write(f"{os.getpid()}\n")
        lock.flush()
        return lock

    def release(self) -> None:
        """Empty and unlock the directory. The lock file stays, because the next agent may be locking it already."""
        with suppress(OSError):  # the next agent with this name removes the rest
            if self.is_whole and not self._lock.closed:  # closed: `restore` failed, and another agent may be here
                self._empty()
                self._lock.truncate(0)
        self._lock.close()

    def _empty(self) -> None:
        with self._directories() as (_own, *directories):
            for directory in directories:
                _remove_files(directory)

    def _remove_abandoned(self) -> None:
        """Remove the directories of agents that were killed. Raise OSError if BASE cannot be read."""
        limit = time.monotonic() + REMOVALS_S
        with (
            containing_directory(str(self.path), private=True) as (place, own_name),
            _opened(".", place) as base,
            os.scandir(base) as entries,
        ):
            for entry in entries:
                if entry.name != own_name and _NAME.fullmatch(entry.name):
                    with suppress(OSError):  # of another user, in use, or removed by another agent
                        _remove_agent(base, entry.name)
                if time.monotonic() > limit:
                    break


class _LockedError(UserError):
    """Another process holds the lock of the directory."""


def _note_network(directory: int) -> None:
    """Record the network namespace of this agent. A link is written at once, and takes no block of a disk."""
    with suppress(FileNotFoundError):
        os.unlink(_NETWORK, dir_fd=directory)
    with suppress(OSError):
        os.symlink(network_identity(), _NETWORK, dir_fd=directory)


def _remove_agent(base: int, name: str) -> None:
    """Remove the directory of an agent that has ended. Raise OSError, also if the agent runs."""
    with _opened(name, base) as own:
        if os.fstat(own).st_uid != os.geteuid():
            return
        with _opened(_LOCK, own, os.O_RDWR) as lock:
            lock_for_process(lock)
            if not os.fstat(lock).st_nlink:
                return  # a new agent may have created the directory again
            for part in ("bus", "public"):
                with suppress(FileNotFoundError):
                    with _opened(part, own) as directory:
                        _remove_files(directory)
                    os.rmdir(part, dir_fd=own)
            with suppress(FileNotFoundError):
                os.unlink(_NETWORK, dir_fd=own)
            os.unlink(_LOCK, dir_fd=own)
        os.rmdir(name, dir_fd=base)


@contextmanager
def _opened(name: str, parent: int, flags: int = os.O_RDONLY | os.O_DIRECTORY) -> Iterator[int]:
    """Yield the descriptor of an entry of a directory. Raise OSError, also for a link."""
    descriptor = os.open(name, flags | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _remove_files(directory: int) -> None:
    for entry in os.listdir(directory):
        with suppress(FileNotFoundError):
            os.unlink(entry, dir_fd=directory)


@contextmanager
def _own_directory(parent: int, name: str, mode: int) -> Iterator[int]:
    """Create a directory unless it exists, set its mode, and yield its descriptor. Raise OSError."""
    with suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=parent)
    with _opened(name, parent) as directory:
        status = os.fstat(directory)
        if status.st_uid != os.geteuid():
            raise PermissionError(errno.EACCES, f"'{name}' belongs to another user (uid {status.st_uid})")
        if stat.S_IMODE(status.st_mode) != mode:
            os.fchmod(directory, mode)
        yield directory


def _open_lock(directory: int, name: str) -> IO[str]:
    """Open a lock file that other users cannot read: a read lock of theirs would keep the agent from starting."""
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
    lock = os.fdopen(os.open(name, flags, PRIVATE_MODE, dir_fd=directory), "a+")
    if os.fstat(lock.fileno()).st_uid == os.geteuid():
        os.fchmod(lock.fileno(), PRIVATE_MODE)  # an existing file may be readable
    return lock


def _give_to_group(directory: int, path: Path, group: str) -> None:
    """Change the group of a directory. Raise `UserError` if there is no such group, or the agent is no member."""
    if not group:
        return
    try:
        os.fchown(directory, -1, group_id(group))
    except OSError as error:
        raise UserError(f"cannot give '{path}' to the group '{group}': {error.strerror}") from error


def lock_snapshot(path: str) -> IO[str]:
    """Lock the snapshot for this agent, and check that it can be written. Raise `UserError`.

    The lock is on a file beside the snapshot, which itself is replaced. Therefore the snapshot cannot be a device or a
    pipe. The lock ends with the supervisor.
    """
    place = Path(path)
    prefix = "Failed to start the Serf agent: Error creating Serf: Failed to setup snapshot"
    if place.exists() and not place.is_file() and not place.is_dir():
        raise UserError(f"{prefix}: {path} is not a file; name one that may be replaced")
    try:
        with suppress(FileNotFoundError):  # the detector creates it, or takes a compacted one that Serf left
            os.close(open_file(path, os.O_WRONLY))
        with containing_directory(path, make_mode=SNAPSHOT_DIRECTORY_MODE) as (directory, name):
            lock = _open_lock(directory, f"{name}.lock")
    except OSError as error:
        raise UserError(f"{prefix}: open {path}: {system_error_text(error)}") from None
    try:
        lock_for_process(lock)
    except OSError:
        lock.close()
        raise UserError(f"{prefix}: another agent uses {path}; give each agent a snapshot of its own") from None
    return lock
