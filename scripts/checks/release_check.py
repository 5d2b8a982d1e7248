"""Run the manual of a release against this checkout: its README, tutorial, guides and examples, with its own tests.

Tests change along with the code, so they do not notice a break of what users have built from an earlier manual. This
check takes pages and tests from the git history, and the program and its package from the checkout.

The process of pytest imports the release's `serfmp`, because the release's tests use its internal modules. All that
they start is the new program. A difference fails, unless `corrected_results.toml` lists it.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]

RELEASES: Final = {
    "0.1.0": "956f734",
    "0.2.0": "0665335",
    "0.3.0": "f6d5d16a",
    "0.4.0": "f4d73fd7",
    "0.5.0": "b129f65a",
    "0.6.0": "034330f9",
    "0.7.0": "3f0a7dc6",
    "0.8.0": "ed502049",
    "0.9.0": "5e1f1620",
    "0.10.0": "9c31697a",
    "0.11.0": "09e7ed9d",
    "1.0.0": "01c18d34",
    "1.1.0": "a1a21723",
    "1.2.0": "6f2a0ece",
    "1.3.0": "eb95fcb2",
}
"""The commit of each release, oldest first."""

PROGRAM: Final = ("serfmp", "packaging", "scripts", "pyproject.toml", "requirements.lock", "requirements-dev.lock")
"""What comes from the checkout."""

MAIN_TESTS: Final = (
    "tests/manual/test_guides.py",
    "tests/manual/test_readme.py",
    "tests/manual/test_documentation.py",
    "tests/rollout/test_page.py",
    "tests/examples/test_readmes.py",
    "tests/manual/test_wireguard.py",
    "tests/packaging/test_service.py::test_a_handler_deploys_and_reloads_nginx_without_root_as_documented",
    "tests/packaging/test_service.py::test_a_task_accepts_only_the_newest_signed_release_as_documented",
    "tests/discovery/consul/test_clients.py::test_nomad_works_as_the_guide_says",
    "tests/examples/test_web_service.py::test_the_tests_of_the_example_pass[2]",
    "tests/examples/test_web_service.py::test_the_commands_of_the_units_work",
    "tests/testing/test_cluster.py::test_the_tests_of_the_guide_pass_under_xdist_and_a_failure_shows_the_log",
)
"""The tests that run the commands of the pages, the slowest first. An earlier release need not have all of them."""

LATER_TESTS: Final = "tests/cli/test_exit_codes.py"
"""Comes from the checkout if a release lacks it. Up to 0.5.0, these codes were only tested inside pytest's process."""

EXIT_CODE_TESTS: Final = (
    LATER_TESTS,
    "tests/render/test_render.py::test_once_writes_the_file_and_a_dry_run_shows_what_would_change",
    "tests/render/test_render.py::test_a_file_keeps_its_members_until_a_restarted_agent_has_joined",
    "tests/cli/test_rollout.py::test_a_mistake_gives_exit_code_2",
    "tests/cli/test_rollout.py::test_ctrl_c_lets_running_nodes_finish_and_prints_how_to_resume",
    "tests/client/test_held_registration.py::test_the_command_owner_exits_with_0_only_for_the_instance_that_the_library_chooses",
)
"""Tests of exit codes that the manual names and its commands do not reach. Each starts the program as a process."""

FURTHER_TESTS: Final = (
    "tests/packaging/test_patching.py",
    "tests/packaging/test_ansible.py",
    "tests/cli/init/test_hosts.py",
    "tests/manual/test_tutorial.py",
    "tests/containers/test_image.py",
    "tests/containers/test_podman.py",
    "tests/examples/test_load_balancer.py",
    "tests/client/test_web_service.py",
    "tests/io/monitor/test_monitoring_example.py",
    "tests/packaging/test_service.py",
    "tests/page/test_proxy.py",
)
"""The tests of `--all`, the slowest first."""

PLUGIN: Final = """
import pathlib, sys, tomllib

release = pathlib.Path(__file__).with_name("release")
sys.path.insert(0, str(release))
import serfmp

del sys.path[0]


def pytest_configure(config):
    for mark in tomllib.loads((release / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]["markers"]:
        config.addinivalue_line("markers", mark)
"""
"""A plug-in of pytest, which imports the release's package and declares the marks of its tests.

The modules of a package come from the directory from which the package was imported.
"""


def assemble(version: str, directory: Path) -> None:
    """Fill a directory with the files of a release, and replace its program by that of the checkout."""
    archive = subprocess.run(["git", "archive", RELEASES[version]], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "x"], cwd=directory, input=archive.stdout, check=True)
    (directory / "release").mkdir()
    for name in PROGRAM:
        (directory / name).rename(directory / "release" / name)
        (shutil.copytree if (ROOT / name).is_dir() else shutil.copy2)(ROOT / name, directory / name)
    if not (directory / LATER_TESTS).exists():
        shutil.copy2(ROOT / LATER_TESTS, directory / LATER_TESTS)
    (directory / ".venv").symlink_to(ROOT / ".venv")
    (directory / "release_imports.py").write_text(PLUGIN)


def correct(version: str, directory: Path) -> None:
    """Apply the corrected results to the files of a release. Exit if one of them has no place there."""
    listed = tomllib.loads(Path(__file__).with_name("corrected_results.toml").read_text(encoding="utf-8"))
    for entry in listed.get("corrected", []):
        if version in entry["releases"]:
            path = directory / entry["file"]
            text = path.read_text(encoding="utf-8")
            if entry["was"] not in text:
                sys.exit(f"corrected_results.toml: {entry['file']} of {version} does not contain {entry['was']!r}")
            path.write_text(text.replace(entry["was"], entry["is"]), encoding="utf-8")
            print(f"Corrected in {entry['file']}: {entry['reason']}", flush=True)


def locate(directory: Path, test: str) -> str:
    """Return a test's name in the release in this directory. Up to 0.10.0, the manual's tests had no folder."""
    return test if (directory / "tests/manual").exists() else test.replace("tests/manual/", "tests/")


def has_test(directory: Path, test: str) -> bool:
    """Return whether the release in this directory has a test, which is `FILE` or `FILE::FUNCTION`."""
    file, _, function = test.partition("::")
    return (directory / file).exists() and function.partition("[")[0] in (directory / file).read_text(encoding="utf-8")


def main() -> int:
    """Return the exit code of pytest."""
    parser = argparse.ArgumentParser(prog="python -m scripts.checks.release_check", description=__doc__)
    parser.add_argument("--release", choices=RELEASES, default=[*RELEASES][-1], help="default: the last one")
    parser.add_argument("--all", action="store_true", help="also the tests that take minutes, as before a release")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="only these tests, as for pytest")
    given = parser.parse_args()
    commit = RELEASES[given.release]
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, check=False).returncode:
        sys.exit(f"This clone lacks {commit}, the commit of {given.release}. Get it with: git fetch --unshallow")
    with tempfile.TemporaryDirectory(prefix="release-") as name:
        directory = Path(name)
        directory.chmod(0o755)  # some tests run the program as another user
        assemble(given.release, directory)
        correct(given.release, directory)
        further = [locate(directory, test) for test in FURTHER_TESTS * given.all]
        needed = [locate(directory, test) for test in MAIN_TESTS + EXIT_CODE_TESTS]
        tests = [test for test in further + needed if has_test(directory, test)]
        if given.release == [*RELEASES][-1] and (unknown := set(needed) - set(tests)):
            sys.exit(f"{given.release} lacks these tests, so correct their names: {', '.join(sorted(unknown))}")
        command = [sys.executable, "-m", "pytest", "-q", "-n", "6", "-p", "release_imports"]
        command += ["--dist", "loadgroup"]  # deals the first, slowest tests to different workers
        command += ["-m", "", "-k", given.k, *tests]
        environment = os.environ | {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin", "PYTHONDONTWRITEBYTECODE": ""}
        return subprocess.run(command, cwd=directory, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
