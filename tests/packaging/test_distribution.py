"""The source archive and the wheel hold what an installation needs."""

from __future__ import annotations

import compileall
import email
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path
from typing import Final

import pytest

from tests.harness.demo import get, run_demo, run_instructions

pytestmark = pytest.mark.integration

ROOT: Final = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def distributions(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source archive, and the wheel from it, and return their directory."""
    place = tmp_path_factory.mktemp("dist")
    build = [sys.executable, "-m", "hatchling", "build", "-d", str(place)]
    subprocess.run([*build, "-t", "sdist"], cwd=ROOT, check=True, capture_output=True)
    (archive,) = place.glob("*.tar.gz")
    subprocess.run(["tar", "-xzf", str(archive), "-C", str(place)], check=True)
    subprocess.run([*build, "-t", "wheel"], cwd=place / archive.name.removesuffix(".tar.gz"), check=True)
    return place


@pytest.fixture
def installed(distributions: Path, tmp_path: Path) -> Path:
    """Return a directory with the files of the wheel."""
    (wheel,) = distributions.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    return tmp_path


def test_the_source_archive_holds_all_files_of_the_checkout(distributions: Path) -> None:
    if not (ROOT / ".git").exists() or shutil.which("git") is None:
        pytest.skip("the list of files needs git and a checkout")
    done = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"git cannot read the checkout: {done.stderr}")
    listed = {name for name in done.stdout.splitlines() if (ROOT / name).exists()}
    (archive,) = distributions.glob("*.tar.gz")
    with tarfile.open(archive) as source:
        held = {name.partition("/")[2] for name in source.getnames()}
    assert listed - held == set()


def test_the_description_for_package_indexes_has_no_relative_links(installed: Path) -> None:
    (metadata,) = installed.glob("*.dist-info/METADATA")
    description = str(email.message_from_string(metadata.read_text()).get_payload())
    assert "docs/reference/configuration.md" in description
    assert re.findall(r"\]\((?!https?:)[^)]*\)", description) == []


def test_the_wheel_from_the_source_archive_runs_the_demo_and_serves_the_page(installed, tmp_path):
    # test_install.py lets the real tools install. Here an environment gets the wheel's files and our libraries.
    venv.create(tmp_path, symlinks=True)
    (packages,) = tmp_path.glob("lib/*/site-packages")
    (installed / "serfmp").rename(packages / "serfmp")
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    compileall.compile_dir(packages, quiet=True)
    (entry_points,) = installed.glob("*.dist-info/entry_points.txt")
    module, function = re.findall(r"^serfmp = (.+):(.+)$", entry_points.read_text(), re.MULTILINE)[0]
    (tmp_path / "bin/serfmp").write_text(f"#!{tmp_path}/bin/python\nfrom {module} import {function}\n{function}()\n")
    (tmp_path / "bin/serfmp").chmod(0o755)
    with run_demo([tmp_path / "bin/serfmp", "demo"], tmp_path) as (_, text, _):
        assert run_instructions(text, tmp_path, last="serfmp services web").count(" passing ") == 5
        for file in (ROOT / "serfmp/discovery/web_ui/static").iterdir():
            assert get("/" if file.name == "index.html" else f"/static/{file.name}").body == file.read_bytes()
