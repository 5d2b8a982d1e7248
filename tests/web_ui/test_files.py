"""The files of the web UI."""

import subprocess
import sys
import zipfile

import pytest

from tests.harness.agents import ROOT

FILES = {path.relative_to(ROOT).as_posix(): path for path in (ROOT / "serfmp/discovery/web_ui/static").iterdir()}


def test_the_page_has_at_most_150_kb():
    assert 0 < sum(path.stat().st_size for path in FILES.values()) <= 150_000


@pytest.mark.integration
def test_the_wheel_has_all_files_of_the_page(tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if "/static/" in name} == FILES.keys()


def test_the_picture_has_less_than_200_kb():
    assert (ROOT / "docs/images/web-ui.png").stat().st_size < 200_000
