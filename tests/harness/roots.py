"""Root file systems of other Debian releases and architectures. Needs root, `mmdebstrap` and a Debian mirror."""

import fcntl
import hashlib
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.harness.agents import ROOT
from tests.harness.programs import require

ROOTS = ROOT / "build/host-roots"

_EVERYWHERE = "systemd-sysv,dbus,ca-certificates,procps"

RELEASES = {
    "debian11": ("bullseye", _EVERYWHERE),  # has no Python
    "debian13": ("trixie", f"{_EVERYWHERE},dnf"),  # dnf brings Debian's own Python 3.13
}
"""The suite of each release, and what it has besides apt."""


def find_root(release: str) -> Path:
    """Return the root directory of one of `RELEASES`. Build it, unless an earlier run has."""
    # In a namespace, so that no mount stays behind if it is killed.
    return bootstrap(release, *RELEASES[release], mmdebstrap=["unshare", "--mount", "mmdebstrap"])


def bootstrap(name: str, suite: str, packages: str, *, mmdebstrap: Sequence[str]) -> Path:
    """Return a root directory with apt and these packages. Build it with this command, unless an earlier run has."""
    root = ROOTS / f"{name}-{hashlib.sha256(packages.encode()).hexdigest()[:8]}"
    ROOTS.mkdir(parents=True, exist_ok=True)
    with (ROOTS / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            require("mmdebstrap")
            unfinished = ROOTS / f"{name}-unfinished"
            shutil.rmtree(unfinished, ignore_errors=True)
            command = [*mmdebstrap, "--variant=apt", f"--include={packages}", suite, unfinished]
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stdout + done.stderr
            unfinished.rename(root)
    return root
