"""Finds gossip keys and tokens that every local user can read: in their own files, the configuration, or the unit."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

from serfmp.client.advice import as_command
from serfmp.config.environment import VARIABLES
from serfmp.config.settings import SETTINGS
from serfmp.config.source import FLAG, read_files
from serfmp.config.tokens import PERMISSIONS
from serfmp.doctor.finding import Finding, Status
from serfmp.doctor.unit import read_environment_files
from serfmp.errors import UserError
from serfmp.system import files, is_in_pod, unit
from serfmp.text.quoting import shell_line

_FILE_SETTINGS: Final = {"encrypt_key": "keyring_file", **{key: f"{key}_file" for key in PERMISSIONS}}
"""For each secret setting, the setting that reads it from a file of its own."""


def diagnose_secret_files(settings: Mapping[str, Any], sources: Mapping[str, str]) -> Iterator[Finding]:
    """Warn about each place where every user of this host can read a key or token that the agent uses.

    `sources` has the origin of each setting, as `serfmp config` shows it.
    """
    if not files.HAS_OWNERS:
        return
    exposed: dict[str, list[str]] = {}
    for key, file_key in _FILE_SETTINGS.items():
        source = sources.get(key, "") if settings.get(key) else ""
        if source and _is_in_unit(settings, key, source):
            seen = f"every local user can read {key} with: systemctl show {unit.NAME}"
            advice = f"move it to a file that only the agent can read, set {file_key}, and replace the secret"
            yield Finding("secret files", f"checked who can read {key}", Status.WARNING, seen, advice)
        for setting, name in ((file_key, settings.get(file_key)), (key, source and _find_file(settings, key, source))):
            if name and _is_exposed(name):
                exposed.setdefault(name, []).append(setting)
    for name, keys in exposed.items():
        hide = as_command(_hide(name, settings))
        advice = f"give each application that reads this file its own copy, replace the secret, and run: {hide}"
        tried = f"checked who can read {', '.join(keys)}"
        yield Finding("secret files", tried, Status.WARNING, f"every local user can read '{name}'", advice)


def _has_unit_directory(settings: Mapping[str, Any]) -> bool:
    return settings.get("runtime_dir") == unit.VARIABLES["RUNTIME_DIRECTORY"]


def _is_in_unit(settings: Mapping[str, Any], key: str, source: str) -> bool:
    """Return whether a secret is in the unit's command line or `Environment=`, which systemd shows to every user."""
    if not _has_unit_directory(settings):
        return False
    if source == FLAG:
        return bool(re.search(rf" --?{SETTINGS[key].flag}[= ][^$]", unit.read_property("ExecStart")))
    return source in VARIABLES and source in unit.read_environment()


def _find_file(settings: Mapping[str, Any], key: str, source: str) -> str:
    """Return the file on this host that holds a secret setting, or "" if there is none that this user can read."""
    with suppress(UserError):
        if source in VARIABLES and _has_unit_directory(settings):
            holders = [path for path, variables in read_environment_files() if source in variables]
            return holders[-1] if holders else ""
        name = re.sub(r":\d+$", "", source)
        # The agent may be on another host, or have another working directory.
        if os.path.isfile(name) and key in read_files([name]).values:  # noqa: PTH113  Path.is_file may raise
            return name
    return ""


def _is_exposed(name: str) -> bool:
    """Return whether all users can read a file, and it is not a container's mounted secret, which is always so."""
    path = Path(os.path.realpath(name))
    try:
        # On overlayfs, `os.path.ismount` is true for ordinary files.
        mount_points = {mount.mountpoint for mount in psutil.disk_partitions(all=True)}
        is_mounted = is_in_pod() or path.is_relative_to("/run/secrets") or str(path) in mount_points
        is_reachable = all(parent.stat().st_mode & stat.S_IXOTH for parent in path.parents)
        return is_reachable and bool(path.stat().st_mode & stat.S_IROTH) and not is_mounted
    except OSError:  # then this user cannot read it
        return False


def _hide(name: str, settings: Mapping[str, Any]) -> str:
    """Return the command that closes a file to other users, but not to the agent or the application that owns it."""
    close = shell_line("chmod", "o=", name)
    try:
        status, (user, group) = Path(name).stat(), _find_account(settings)
        uid, gid = files.find_user(user), files.find_group(group)
    except (KeyError, OSError):
        return close
    if uid in {0, status.st_uid} or gid == status.st_gid:
        return close
    is_for_application_group = status.st_uid == 0 and status.st_gid != 0
    if is_for_application_group:
        return f"{shell_line('chown', user, name)} && {shell_line('chmod', 'u=r,o=', name)}"
    return f"{shell_line('chgrp', group, name)} && {shell_line('chmod', 'g=r,o=', name)}"


def _find_account(settings: Mapping[str, Any]) -> tuple[str, str]:
    """Return the agent's user and group, as names or numbers. Raise OSError if it has never run."""
    if _has_unit_directory(settings) and (user := unit.read_property("User")):
        return user, unit.read_property("Group") or user
    status = Path(settings.get("runtime_dir") or files.runtime_base()).stat()
    return str(status.st_uid), str(status.st_gid)
