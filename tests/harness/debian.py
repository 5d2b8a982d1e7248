"""The Debian package of this checkout, built once for all tests and their processes."""

from __future__ import annotations

import fcntl
import functools
import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.harness.agents import ROOT
from tests.harness.programs import require

CACHE = ROOT / "build/test-packages"

SOURCES = ("serfmp", "packaging", "scripts", "docs", "examples", "requirements.lock", "*.md")


@functools.cache
def debian_package(version: str = "") -> Path:
    """Return the path of the package. With `version`, it has the same files under that version, for upgrades."""
    require("dpkg-deb")
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        directory = CACHE / _digest_of_sources()
        if not directory.exists():
            _build(directory)
        (package,) = directory.glob("serfmp_*.deb")
        if not version:
            return package
        other = directory / f"{version}.deb"
        if not other.exists():
            _change_version(package, version, other)
        return other


@functools.cache
def _digest_of_sources() -> str:
    digest = hashlib.sha256()
    for pattern in SOURCES:
        for path in sorted([*ROOT.glob(pattern), *ROOT.glob(f"{pattern}/**/*")]):
            if path.is_file() and "__pycache__" not in path.parts:
                digest.update(f"{path} {path.stat().st_mtime_ns}".encode())
    return digest.hexdigest()[:16]


def _build(directory: Path) -> None:
    """Build the package, and remove those of other sources."""
    for old in CACHE.glob("*/"):
        shutil.rmtree(old)
    unfinished = CACHE / "unfinished"
    subprocess.run([ROOT / "scripts/build-deb", "--output", unfinished], check=True)
    unfinished.rename(directory)


def _change_version(package: Path, version: str, other: Path) -> None:
    """Write a copy with another version. Only the small archive of control files is packed again."""
    with tempfile.TemporaryDirectory() as directory:
        script = """
            dpkg-deb --control "$1" control
            sed -i "s/^Version: .*/Version: $2/" control/control
            tar --create --gzip --owner=0 --group=0 --file control.tar.gz --directory control .
            cp "$1" other.deb
            ar r other.deb control.tar.gz
        """
        subprocess.run(["sh", "-ec", script, "sh", package, version], cwd=directory, check=True)
        shutil.move(Path(directory, "other.deb"), other)
