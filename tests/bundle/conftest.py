"""The files of scripts/build-bundle, built once for all tests."""

import platform
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from serfmp import __version__
from tests.harness.programs import require
from tests.manual.pages import ROOT


@pytest.fixture(scope="session")
def copy_checkout(tmp_path_factory: pytest.TempPathFactory) -> Callable[[], Path]:
    """Provide a function that returns a new copy of the sources."""
    require("micromamba", "rpmbuild", "objdump", "dpkg-deb")
    left_out = shutil.ignore_patterns(".*", "build", "dist", "tests", "__pycache__")
    return lambda: shutil.copytree(ROOT, tmp_path_factory.mktemp("bundle") / "checkout", ignore=left_out)


def build(checkout: Path, version: str) -> dict[str, Path]:
    """Build a checkout as this version of serfmp. Return the paths by their suffix: deb, rpm and tar.gz."""
    source = checkout / "serfmp/__init__.py"
    source.write_text(source.read_text().replace(f'"{__version__}"', f'"{version}"'))
    done = subprocess.run([checkout / "scripts/build-bundle"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return {line.rpartition(f"-linux-{platform.machine()}.")[2]: Path(line) for line in done.stdout.splitlines()}


@pytest.fixture(scope="session")
def builds(copy_checkout: Callable[[], Path]) -> list[dict[str, Path]]:
    """Build this version and a later one, concurrently."""
    versions = [__version__, f"{__version__}+1"]
    with ThreadPoolExecutor() as pool:
        return list(pool.map(build, [copy_checkout() for _ in versions], versions))


@pytest.fixture(scope="session")
def bundle(builds: list[dict[str, Path]]) -> dict[str, Path]:
    return builds[0]


@pytest.fixture(scope="session")
def next_bundle(builds: list[dict[str, Path]]) -> dict[str, Path]:
    return builds[1]
