"""`scripts/serfmp` sets the environment up again whenever the lock file differs from the installed one."""

import os
import shutil
import subprocess

import pytest

from tests.harness.agents import ROOT

pytestmark = pytest.mark.integration


def test_a_changed_lock_file_is_noticed_whatever_its_time(tmp_path):
    root = tmp_path / "a checkout"
    (root / "scripts").mkdir(parents=True)
    (root / ".venv/bin").mkdir(parents=True)
    shutil.copy(ROOT / "scripts/serfmp", root / "scripts")
    setup = 'cd "${0%/*}/.." && cp requirements.lock .venv/.requirements.lock && echo setup'
    for name, text in {"scripts/setup": setup, ".venv/bin/python": 'shift 3; echo "$@"'}.items():
        (root / name).write_text(f"#!/bin/sh\n{text}\n")
        (root / name).chmod(0o755)

    def run():
        return subprocess.check_output(["sh", "serfmp", "members"], cwd=root / "scripts", text=True, timeout=60).split()

    for content, time, is_new in [("a", 2000, True), ("a", 3000, False), ("b", 4000, True), ("c", 1000, True)]:
        (root / "requirements.lock").write_text(content)
        os.utime(root / "requirements.lock", (time, time))
        assert [run(), run()] == [["setup"] * is_new + ["members"], ["members"]]
    (root / ".venv/.requirements.lock").unlink()
    assert run() == ["setup", "members"]


def test_the_environment_is_set_up_again_if_another_python_lacks_its_packages(tmp_path):
    (tmp_path / "scripts").mkdir()
    (tmp_path / ".venv/bin").mkdir(parents=True)
    shutil.copy(ROOT / "scripts/serfmp", tmp_path / "scripts")
    for name in "requirements.lock", ".venv/.requirements.lock":
        (tmp_path / name).touch()
    (tmp_path / ".venv/pyvenv.cfg").write_text(f"home = {tmp_path}\nexecutable = {tmp_path}/python3.11\n")
    programs = {"scripts/setup": "touch packages; echo setup", ".venv/bin/python": 'test -e packages && echo "$4"'}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    for expected in ["setup", "members"], ["members"]:
        output = subprocess.check_output(["scripts/serfmp", "members"], cwd=tmp_path, text=True, timeout=60)
        assert output.split() == expected
