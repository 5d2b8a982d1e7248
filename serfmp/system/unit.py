"""Lets commands inspect and control the agent's systemd unit (packaging/systemd/serfmp.service)."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from serfmp.errors import UserError, system_error_text
from serfmp.system import files

NAME: Final = "serfmp.service"
USER: Final = "serfmp"

REGISTRAR: Final = "serfmp-containers.service"
RENDERER: Final = "serfmp-render.service"
RENDERER_IS_WELL: Final = "it follows its agent, and no file has failed"
"""The systemd status text of a healthy `serfmp render` process."""

CONFIGURATION_DIRECTORY: Final = "/etc/serfmp"
STATE_DIRECTORY: Final = "/var/lib/serfmp"

VARIABLES: Final = {
    "CONFIGURATION_DIRECTORY": CONFIGURATION_DIRECTORY,
    "RUNTIME_DIRECTORY": "/run/serfmp",
    "STATE_DIRECTORY": STATE_DIRECTORY,
}
"""The variables in which systemd names the directories of the unit."""

SYSTEMCTL_S: Final = 90.0
"""Seconds to wait for `systemctl`, which waits until the agent is ready or has stopped."""


def read_property(name: str, unit: str = NAME) -> str:
    """Return a property of a systemd unit, such as `LoadState`; empty if systemd does not manage this host."""
    # sd_booted(3) has the same test.
    if not Path("/run/systemd/system").is_dir() or not shutil.which("systemctl"):
        return ""
    return systemctl("show", "--value", f"--property={name}", unit=unit).strip()


def read_environment() -> dict[str, str]:
    """Return the variables that the agent's systemd unit sets with `Environment=`."""

    def unescape(escape: re.Match[str]) -> str:
        return escape[1] or escape[0].encode().decode("unicode_escape")

    variables = {}
    # Not `shlex`: within quotes, systemctl also escapes `$`, backticks and control characters.
    for quoted, plain in re.findall(r'"((?:[^"\\]|\\.)*)"|([^ ]+)', read_property("Environment")):
        assignment = plain or re.sub(r"\\(?:[0-7]{3}|[abfnrtv]|(.))", unescape, quoted)
        name, _, value = assignment.partition("=")
        variables[name] = value
    return variables


def is_running() -> bool:
    """Return whether the agent's systemd unit runs, or is about to."""
    return read_property("ActiveState") not in {"", "inactive", "deactivating", "failed"}


def has_failed(unit: str = NAME) -> bool:
    """Return whether a systemd unit has ended with an error, even if systemd is starting it again."""
    state = read_property("ActiveState", unit)
    is_repeated = read_property("SubState", unit) == "auto-restart" or read_property("NRestarts", unit) != "0"
    return state == "failed" or (state == "activating" and is_repeated)


def read_log(unit: str = NAME) -> str:
    """Return the end of a systemd unit's log since the boot; empty if this user cannot read it."""
    try:
        return _run(["journalctl", "--boot", "--quiet", "--lines=200", "--output=cat", f"--unit={unit}"])
    except UserError:
        return ""


def systemctl(*words: str, unit: str = NAME) -> str:
    """Run `systemctl` for the unit, and return its output. Raise `UserError` if it fails."""
    return _run(["systemctl", *words, unit])


def _run(command: list[str]) -> str:
    failed = f"{' '.join(command)} failed"
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=SYSTEMCTL_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise UserError(f"{failed}: timed out after {SYSTEMCTL_S:g} s") from None
    except OSError as error:
        raise UserError(f"{failed}: {system_error_text(error)}") from None
    if done.returncode:
        raise UserError(f"{failed}: {' '.join(done.stderr.split())}")
    return done.stdout


def is_its_user(uid: int) -> bool:
    """Return whether `uid` is the service account that the package creates for the agent's systemd unit."""
    try:
        return uid == files.find_user(USER)
    except (KeyError, OSError):
        return False


def find_unprivileged_user() -> str:
    """Return the systemd unit's user if this process is root and that user is not. Otherwise return ""."""
    user = read_property("User") if files.own_user() == 0 else ""
    return "" if user in {"0", "root"} else user


def become(user: str) -> None:
    """Drop root privileges, and switch to `user` with the systemd unit's groups. Do nothing if `user` is empty."""
    if user and sys.platform != "win32":
        from serfmp.system.posix import identity

        identity.become(user, read_property("Group"), read_property("SupplementaryGroups").split())


def call_as(user: str, function: Callable[[], object]) -> Any:
    """Call `function` as `user` in a child process, or directly if `user` is empty, and return its result.

    In a child, the result must be JSON-serializable, and a failure raises `UserError`.
    """

    def call() -> object:
        become(user)
        return function()

    if user and sys.platform != "win32":
        from serfmp.system.posix.identity import call_in_child

        return call_in_child(call)
    return function()


def find_unreadable(user: str, paths: Sequence[str]) -> list[str] | None:
    """Return the paths that `user`, with the systemd unit's groups, cannot read; None if unknown. Needs root."""
    if sys.platform == "win32":
        return None
    try:
        group = files.find_group(read_property("Group") or user)
        groups = [files.find_group(name) for name in read_property("SupplementaryGroups").split()]
        # The kernel decides, because access lists and the directories above a file count, too.
        done = subprocess.run(
            ["/bin/sh", "-c", 'for path; do test -r "$path" || printf "%s\\0" "$path"; done', "sh", *paths],
            user=user,
            group=group,
            extra_groups=[*os.getgrouplist(user, group), *groups],
            capture_output=True,
            timeout=SYSTEMCTL_S,
            check=True,
        )
    except (KeyError, OSError, subprocess.SubprocessError):
        return None
    return os.fsdecode(done.stdout).split("\0")[:-1]
