"""Creates and locks an agent's runtime directory, and locks its snapshot.

    BASE/NAME/            0711   one agent
      agent.pid                  its pid, locked as long as it runs
      network                    symlink whose target identifies its network namespace
      bus/                0700   sockets between its processes
      public/             0750   sockets for monitoring clients; its group is `monitor_group`
    BASE/monitor[.DIGEST]        symlink to `public`, which keeps the monitors' address when NAME changes

BASE is set by `-runtime-dir`, and defaults to `serfmp.system.files.runtime_base`. Without unix sockets, `bus` and
`public` stay empty.

A user who could redirect the path to BASE could make the agent chmod and empty any directory. So every directory and
link on that path must belong to root or the agent's user. Only sticky directories, like `/tmp`, may be writable by
others. In a Kubernetes pod, only owners are checked.

NAME contains the node name and a digest of node name and bind address, so that several agents can run on a host. The
node name is omitted if the path would be too long for a unix socket. If an agent in another network namespace already
has the same name and address, the new agent includes its own namespace in the digest.

The link is named `monitor` where the service manager has given BASE to this agent alone. Elsewhere it has a digest of
the RPC address, by which programs tell agents apart. An agent never takes the link of one that is running.

Forked children do not inherit the lock, so it is released when the supervisor exits. Each start removes the directories
in BASE whose agents have exited.
"""

from __future__ import annotations

import errno
import math
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final, NamedTuple

from serfmp.agent.sockets import AddressInUseError, ListeningSocket, UnixListener
from serfmp.config.build import group_id
from serfmp.config.settings import AgentConfig
from serfmp.errors import UserError, system_error_text
from serfmp.system import files
from serfmp.system.bus import PUBLIC
from serfmp.system.host import network_identity
from serfmp.system.paths import (
    PRIVATE_MODE,
    SOCKET_PATH_LIMIT,
    advise_on_directory,
    containing_directory,
    file_type,
    open_file,
)
from serfmp.system.sockets import HAS_UNIX_SOCKETS
from serfmp.text.digests import short_digest

BASE_MODE: Final = 0o711
"""Permissions that let other users traverse the runtime directory to reach `public`, but not list it."""
BUS_MODE: Final = 0o700
PUBLIC_MODE: Final = 0o750
SNAPSHOT_DIRECTORY_MODE: Final = 0o755
"""Permissions for any parent directories that the agent creates for its snapshot file. The file itself gets 0600."""

REMOVALS_S: Final = 0.2
"""Time budget in seconds for removing the directories of dead agents at startup.

The rest is left for the next start. This is enough for thousands on tmpfs, and for at least one on a slow disk.
"""

LOCKED_S: Final = 0.5
"""Seconds to keep retrying the lock, which another agent may hold while it removes the directory."""

_NAME: Final = re.compile(r"([A-Za-z0-9._-]{0,24}-)?[0-9a-f]{12}")
_LINK: Final = re.compile(r"monitor(\.[0-9a-f]{12})?")
_LOCK: Final = "agent.pid"
_NETWORK: Final = "network"
_LONGEST_SOCKET: Final = len("/bus/consumers.4294967295")


class _OpenDirectory(NamedTuple):
    """A handle to an open directory: the descriptor and path prefix from `files.open_directory`."""

    descriptor: files.Directory
    prefix: str = ""

    def names(self) -> list[str]:
        return os.listdir(self.prefix or self.descriptor)  # noqa: PTH208  may be a descriptor

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self.prefix + name, dir_fd=self.descriptor)

    def remove_files(self) -> None:
        for name in self.names():
            self.remove(name)

    @contextmanager
    def enter(self, name: str, mode: int | None = None) -> Iterator[_OpenDirectory]:
        """Open and yield a subdirectory that this user owns, or raise OSError.

        With `mode`, create it if needed and set its mode.
        """
        if mode is not None:
            with suppress(FileExistsError):
                os.mkdir(self.prefix + name, mode, dir_fd=self.descriptor)
        with files.open_directory(self.descriptor, self.prefix + name) as (descriptor, prefix):
            if descriptor is not None:
                if (user := os.fstat(descriptor).st_uid) != files.own_user():
                    raise PermissionError(errno.EACCES, f"'{name}' belongs to another user (uid {user})")
                files.set_rights(descriptor, mode)
            yield _OpenDirectory(descriptor, prefix)


class RuntimeDirectory:
    """An agent's runtime directory. The constructor creates, locks and empties it, or raises `UserError`."""

    def __init__(self, config: AgentConfig) -> None:
        identity = f"{config.node}\n{config.bind_host}\n{config.bind_port}"
        self._listeners: list[UnixListener] = []
        try:
            self._open(config, identity)
        except _LockedError:
            if not network_identity() or not self._is_of_another_network():
                raise
            self._open(config, f"{identity}\n{network_identity()}")

    def _open(self, config: AgentConfig, identity: str) -> None:
        base = Path(config.runtime_dir or files.runtime_base()).absolute()
        digest = short_digest(identity.encode(errors="surrogateescape"))
        name = f"{re.sub('[^A-Za-z0-9.-]', '_', config.node)[:24]}-{digest}"
        if socket_room(base / name) < 0:
            name = digest
        self.path = base / name
        self.bus = self.path / "bus"
        self.public = self.path / "public"
        is_alone = str(base) == os.environ.get("RUNTIME_DIRECTORY", "").partition(os.pathsep)[0]
        self.link = base / ("monitor" if is_alone else f"monitor.{short_digest(os.fsencode(config.rpc_addr))}")
        """The path of `public` for monitors. It is `public` itself if the usual link is not available."""
        self._group = config.monitor_group
        if socket_room(self.path) < 0:
            raise UserError(
                f"the runtime directory '{self.path}' is too long for unix sockets (socket paths are limited to "
                f"{SOCKET_PATH_LIMIT} bytes); choose a shorter one with -runtime-dir"
            )
        try:
            self._make()
            self._empty()
            with suppress(OSError):
                self._remove_abandoned()
            self._make_link()
        except OSError as error:
            if error.errno == errno.EMFILE:
                raise  # not a problem with the directory
            advice = advise_on_directory(str(base), "-runtime-dir")
            raise UserError(f"cannot use the runtime directory '{self.path}': {error.strerror}; {advice}") from error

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
                        raise FileNotFoundError(errno.ENOENT, "another process keeps removing it")
                    _note_network(own)
                    _give_to_group(public, self.public, self._group)
                    return
            except (FileNotFoundError, _LockedError):
                if time.monotonic() > limit:
                    raise
            time.sleep(LOCKED_S / 50)

    def _make_link(self) -> None:
        """Point `link` at `public`, or give the link up if another agent or file has its name."""
        name, target = self.link.name, f"{self.path.name}/{self.public.name}"
        if HAS_UNIX_SOCKETS:
            # By the directory's path, because `containing_directory` would follow an existing link.
            with suppress(OSError), containing_directory(str(self.path), private=True) as (place, _own_name):
                with suppress(FileNotFoundError):
                    if (former := os.readlink(name, dir_fd=place)) == target:
                        return
                    owner = former.removesuffix(f"/{self.public.name}")
                    if _NAME.fullmatch(owner):
                        with suppress(FileNotFoundError):
                            _remove_agent(_OpenDirectory(place), owner)  # fails if that agent is running
                        os.unlink(name, dir_fd=place)
                os.symlink(target, name, dir_fd=place)
                return
        self.link = self.public

    @contextmanager
    def _directories(self) -> Iterator[tuple[_OpenDirectory, _OpenDirectory, _OpenDirectory]]:
        """Yield the agent's directory, `bus` and `public`; create them if they are missing."""
        with (
            containing_directory(str(self.path), make_mode=BASE_MODE, private=True) as (base, name),
            _OpenDirectory(base).enter(name, BASE_MODE) as own,
            own.enter(self.bus.name, BUS_MODE) as bus,
            own.enter(self.public.name, PUBLIC_MODE) as public,
        ):
            yield own, bus, public

    @property
    def is_whole(self) -> bool:
        """Whether the `bus` and `public` subdirectories exist."""
        return _may_exist(self.bus.is_dir) and _may_exist(self.public.is_dir)

    def has_sockets_of(self, detector: int) -> bool:
        """Return whether the detector's socket files exist. `detector` is its generation (start count)."""
        names = ("packets", "network", "consumers") if HAS_UNIX_SOCKETS else ()
        return all(_may_exist((self.bus / f"{name}.{detector}").exists) for name in names)

    def has_public_sockets(self) -> bool:
        """Return whether the sockets of the monitor bus exist."""
        return not HAS_UNIX_SOCKETS or all(_may_exist((self.public / name).exists) for name in PUBLIC)

    def adopt(self, listeners: Iterable[ListeningSocket]) -> None:
        """Make `restore` also recreate these unix sockets, if they are in the runtime directory's parent."""
        unix = [one for one in listeners if isinstance(one, UnixListener)]
        self._listeners = [one for one in unix if Path(one.path).parent == self.path.parent]

    def restore(self) -> set[int]:
        """Recreate removed directories and sockets.

        Return the new sockets' descriptors, or raise OSError or `UserError`.
        """
        if not (self.is_whole and file_type(self.path / _LOCK)):
            self._lock.close()
            self._make()
        if not os.path.lexists(self.link):
            self._make_link()
        missing = [one for one in self._listeners if not os.path.lexists(one.path)]
        for listener in missing:
            listener.restore()
        return {listener.socket.fileno() for listener in missing}

    def _acquire(self, own: _OpenDirectory) -> IO[str]:
        lock = _open_lock(own.descriptor, own.prefix + _LOCK)
        try:
            files.lock_for_process(lock.fileno())
        except OSError as error:
            lock.seek(0)
            owner = lock.read().strip() or "unknown"
            lock.close()
            raise _LockedError(
                (
                    f"an agent with this name and address is already running (pid {owner}, runtime "
                    f"directory '{self.path}')"
                ),
                "-bind",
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
                directory.remove_files()

    def _remove_abandoned(self) -> None:
        """Remove the runtime directories of exited agents. Raise OSError if their parent directory is unreadable."""
        limit = time.monotonic() + REMOVALS_S
        with (
            containing_directory(str(self.path), private=True) as (place, own_name),
            files.open_directory(place, str(Path(own_name).parent)) as (base, prefix),
            os.scandir(prefix or base) as entries,
        ):
            for entry in entries:
                if prefix + entry.name != own_name and _NAME.fullmatch(entry.name):
                    with suppress(OSError):  # of another user, in use, or removed by another agent
                        _remove_agent(_OpenDirectory(base, prefix), entry.name)
                if time.monotonic() > limit:
                    break
            for name in filter(_LINK.fullmatch, _OpenDirectory(base, prefix).names()):
                if not _may_exist((self.path.parent / name).exists):
                    _OpenDirectory(base, prefix).remove(name)


class _LockedError(AddressInUseError):
    """Another process holds the lock of the directory."""


def _may_exist(exists: Callable[[], bool]) -> bool:
    """Return `exists()`, or True if that fails. An I/O error does not mean that the file was removed."""
    try:
        return exists()
    except OSError:
        return True


def socket_room(directory: Path) -> float:
    """Return how many bytes longer `directory` could be and still hold unix sockets; negative if already too long."""
    return SOCKET_PATH_LIMIT - _LONGEST_SOCKET - len(os.fsencode(directory)) if HAS_UNIX_SOCKETS else math.inf


def _note_network(own: _OpenDirectory) -> None:
    """Record the agent's network namespace as the target of a symlink.

    Unlike a file, a symlink is written atomically and needs no free disk space.
    """
    own.remove(_NETWORK)
    if identity := network_identity():
        with suppress(OSError):
            os.symlink(identity, own.prefix + _NETWORK, dir_fd=own.descriptor)


def _remove_agent(base: _OpenDirectory, name: str) -> None:
    """Remove the directory of an agent that has exited. Raise OSError on failure, or if the agent is still running."""
    with base.enter(name) as own, ExitStack() as opened:
        lock = files.open_at(own.descriptor, own.prefix + _LOCK, os.O_RDWR)
        opened.callback(os.close, lock)
        files.lock_for_process(lock)
        if not os.fstat(lock).st_nlink:
            return  # a new agent may have created the directory again
        for part in ("bus", "public"):
            with suppress(FileNotFoundError):
                with own.enter(part) as directory:
                    directory.remove_files()
                os.rmdir(own.prefix + part, dir_fd=own.descriptor)
        own.remove(_NETWORK)
        own.remove(_LOCK)
    os.rmdir(base.prefix + name, dir_fd=base.descriptor)


def _open_lock(directory: files.Directory, name: str) -> IO[str]:
    """Open a lock file that other users cannot read: a read lock of theirs would keep the agent from starting."""
    descriptor = files.open_at(directory, name, os.O_RDWR | os.O_APPEND | os.O_CREAT, PRIVATE_MODE)
    lock = os.fdopen(descriptor, "a+", newline="")
    if os.fstat(descriptor).st_uid == files.own_user():
        files.set_rights(descriptor, PRIVATE_MODE)  # an existing file may be readable
    return lock


def _give_to_group(directory: _OpenDirectory, path: Path, group: str) -> None:
    """Change the group of a directory. Raise `UserError` if there is no such group, or the agent is not in it."""
    if not group or directory.descriptor is None:
        return
    try:
        files.set_rights(directory.descriptor, gid=group_id(group))
    except OSError as error:
        raise UserError(f"cannot change the group of '{path}' to '{group}': {error.strerror}") from error


def lock_snapshot(path: str) -> IO[str]:
    """Lock the snapshot until the supervisor exits. Raise `UserError` if it is in use or not writable.

    The agent replaces the snapshot from time to time. It must therefore be a regular file, and the lock uses a separate
    file.
    """
    place = Path(path)
    prefix = "Failed to start the Serf agent: Error creating Serf: Failed to setup snapshot"
    try:
        if place.exists() and not place.is_file() and not place.is_dir():
            raise UserError(f"{prefix}: {path} is not a regular file; choose a path that the agent can overwrite")
        with suppress(FileNotFoundError):  # the detector creates it, or takes a compacted one that Serf left
            os.close(open_file(path, os.O_WRONLY))
        with containing_directory(path, make_mode=SNAPSHOT_DIRECTORY_MODE) as (directory, name):
            lock = _open_lock(directory, f"{name}.lock")
    except OSError as error:
        raise UserError(f"{prefix}: open {path}: {system_error_text(error)}") from None
    try:
        files.lock_for_process(lock.fileno())
    except OSError:
        lock.close()
        raise UserError(f"{prefix}: another agent is using {path}; give each agent its own snapshot") from None
    return lock
