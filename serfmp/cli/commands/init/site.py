"""Where `serfmp init` puts its files, and how it writes them.

The keyring is stored in the state directory for two reasons. First, the agent rewrites the keyring when keys change,
and its systemd unit cannot write to /etc. Second, the agent would read any `.json` file in the configuration directory
as settings.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from serfmp.errors import UserError, system_error_text
from serfmp.system import files, unit
from serfmp.system.paths import replace_file

_OTHER_WAY: Final = "or choose a directory with -dir and start the agent yourself"


@dataclass(frozen=True, slots=True)
class Site:
    """The configuration and state directories of one agent, and the user that it runs as."""

    directory: Path
    state: Path
    is_unit: bool = False
    uid: int = -1
    gid: int = -1
    """The agent's group ID. As with `uid`, -1 leaves file ownership unchanged."""

    @property
    def configuration(self) -> Path:
        """The file with the settings that `serfmp init` chooses."""
        return self.directory / "cluster.toml"

    @property
    def keyring(self) -> Path:
        """The file with the gossip keys."""
        return self.state / "keyring.json"


def choose_site(directory: str) -> Site:
    """Choose the agent's directories, by default the systemd unit's. Raise `UserError` if they cannot be used."""
    if directory:
        if fault := files.find_name_fault(directory):
            raise UserError(f"Invalid -dir: {fault}")
        path = Path(os.path.abspath(os.path.expanduser(directory)))  # noqa: PTH100, PTH111  those of Path may raise
        return Site(path, path / "state")
    load_state = unit.read_property("LoadState")
    if load_state != "loaded":
        cause = f"{unit.NAME} is {load_state}" if load_state else "systemd does not manage this host"
        raise UserError(f"Cannot start the agent as a service: {cause}. Install the package and its unit, {_OTHER_WAY}")
    if files.own_user() != 0:
        raise UserError(f"Only root can set up {unit.NAME}. Use sudo, {_OTHER_WAY}")
    try:
        uid, gid = files.find_user(unit.USER), files.find_group(unit.USER)
    except KeyError:
        remedy = f"useradd --system --user-group {unit.USER}"
        raise UserError(f"The '{unit.USER}' user or group does not exist. Create both: {remedy}") from None
    return Site(Path(unit.CONFIGURATION_DIRECTORY), Path(unit.STATE_DIRECTORY), is_unit=True, uid=uid, gid=gid)


@contextmanager
def changing(site: Site) -> Iterator[ExitStack]:
    """Lock the configuration directory against another `serfmp init`. Yield a stack of undo steps, run on error."""
    with ExitStack() as locks, ExitStack() as undo:
        try:
            _make_directory(site.directory, 0o755 if site.is_unit else 0o700, undo)
            if files.HAS_OWNERS:  # Windows cannot open a directory
                descriptor = os.open(site.directory, os.O_RDONLY)
                locks.callback(os.close, descriptor)
                files.lock(descriptor, wait=False)
        except BlockingIOError:
            undo.pop_all()  # the other process uses the directory
            raise UserError(f"Another serfmp init is setting up {site.directory}; wait for it to finish") from None
        except OSError as error:
            raise UserError(f"Cannot use {site.directory}: {system_error_text(error)}") from None
        yield undo
        undo.pop_all()


def write_keyring(site: Site, text: str, undo: ExitStack) -> None:
    """Create the keyring file, readable only by the agent's user. Raise `UserError` if writing fails."""
    with _writing(site.keyring):
        # systemd gives the directory to the unit's user at each start.
        _make_directory(site.state, 0o700, undo)
        _create(site.keyring, text, undo, mode=0o600, uid=site.uid, gid=site.gid)


def write_configuration(site: Site, text: str, undo: ExitStack) -> None:
    """Create the configuration file, read-only for the systemd unit's user. Raise `UserError` if writing fails."""
    with _writing(site.configuration):
        _create(site.configuration, text, undo, mode=0o640 if site.is_unit else 0o600, uid=-1, gid=site.gid)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UserError(f"Cannot write {path}: {system_error_text(error)}") from None


def _create(path: Path, text: str, undo: ExitStack, *, mode: int, uid: int, gid: int) -> None:
    if os.path.lexists(path):
        raise UserError(f"Cannot write {path}: it already exists, and serfmp init never overwrites files")
    os.close(replace_file(str(path), text.encode(), mode=mode, uid=uid, gid=gid))
    undo.callback(path.unlink, missing_ok=True)


def _make_directory(path: Path, mode: int, undo: ExitStack) -> None:
    if path.is_dir():
        return
    if not path.parent.exists():
        _make_directory(path.parent, mode, undo)
    path.mkdir(mode)
    undo.callback(_remove_if_empty, path)
    path.chmod(mode)  # whatever the umask is


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()
