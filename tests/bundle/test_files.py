"""The files that scripts/build-bundle and scripts/lock-bundle write, and the errors of the build."""

import os
import platform
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.manual.pages import ROOT

LOCK = f"packaging/bundle/{platform.machine()}.lock"

pytestmark = [pytest.mark.bundle, pytest.mark.release, pytest.mark.integration, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def files(bundle, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the files of the tarball."""
    directory = tmp_path_factory.mktemp("unpacked")
    subprocess.run(["tar", "-xf", bundle["tar.gz"], "--strip-components=1"], cwd=directory, check=True)
    return directory


def failure_of_build(checkout: Path, **variables: str) -> str:
    """Run a build that must fail without leaving a file, and return its error output."""
    command = [checkout / "scripts/build-bundle", "--output", checkout / "output"]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, list(checkout.glob("output/*"))) == (1, "", [])
    assert "Traceback" not in done.stderr
    return done.stderr


def test_each_file_has_at_most_45_mb(bundle) -> None:
    small = {kind: path.stat().st_size <= 45_000_000 for kind, path in bundle.items()}
    assert small == {"deb": True, "rpm": True, "tar.gz": True}


def test_each_locked_package_is_listed_with_its_license(files: Path) -> None:
    documents = files / "share/doc/serfmp"
    text = (documents / "copyright").read_text().lower()
    for lock in (LOCK, "requirements.lock"):
        locked = re.findall(r"^([\w-]+)==([\w.]+)", (ROOT / lock).read_text(), re.MULTILINE)
        assert locked
        assert [name for name, version in locked if f" {name} {version}" not in text] == []
    names = set(re.findall(r"^([\w-]+)==", (ROOT / LOCK).read_text(), re.MULTILINE))
    assert {path.parent.name for path in documents.glob("licenses/*/*")} == names - {"libsqlite"}


def test_no_file_names_a_directory_of_the_build(files: Path) -> None:
    # Any user of a host could create that directory, and put a library or an openssl.cnf there.
    pattern = r"/tmp\.[[:alnum:]]{10}/python|/serfmp-bundle-"
    assert subprocess.run(["grep", "-rlE", pattern, files], capture_output=True, check=False).stdout == b""


def test_pip_refuses_to_install_where_an_upgrade_would_delete_it(files: Path) -> None:
    command = [files / "lib/serfmp/bin/python", "-m", "pip", "install", "--no-index", "six"]
    assert "--target=DIRECTORY" in subprocess.run(command, capture_output=True, text=True, check=False).stderr


@pytest.mark.parametrize("tool", ["micromamba", "rpmbuild", "objdump", "dpkg-deb"])
def test_a_missing_tool_is_named(copy_checkout, tmp_path: Path, tool: str) -> None:
    for other in {"dirname", "uname", "micromamba", "rpmbuild", "objdump", "strip", "dpkg-deb"} - {tool}:
        (tmp_path / other).symlink_to(shutil.which(other))
    assert failure_of_build(copy_checkout(), PATH=str(tmp_path)).startswith(f"build-bundle: {tool} is missing; ")


@pytest.mark.parametrize(
    ("lock", "pattern", "replacement", "error"),
    [
        (LOCK, r"(openssl.*sha256=)\w{8}", r"\g<1>00000000", "with that build and SHA-256"),
        (LOCK, r"(openssl.*)\[.*", r"\1", "without a valid SHA-256"),
        ("requirements.lock", r"(sha256:)\w{8}", r"\g<1>00000000", "DO NOT MATCH THE HASHES"),
    ],
    ids=["conda-forge", "no hash", "PyPI"],
)
def test_a_wrong_hash_stops_the_build(copy_checkout, lock: str, pattern: str, replacement: str, error: str) -> None:
    checkout = copy_checkout()
    (checkout / lock).write_text(re.sub(pattern, replacement, (ROOT / lock).read_text()))
    assert error in failure_of_build(checkout)


def test_lock_bundle_writes_a_lock_without_icu_for_each_architecture(copy_checkout) -> None:
    checkout = copy_checkout()
    locks = [checkout / f"packaging/bundle/{machine}.lock" for machine in ("x86_64", "aarch64")]
    for lock in locks:
        lock.unlink()
    subprocess.run([checkout / "scripts/lock-bundle"], check=True)
    x86, arm = (dict(re.findall(r"^([\w-]+)==.*sha256=(\w+)", lock.read_text(), re.MULTILINE)) for lock in locks)
    assert x86.keys() == arm.keys()
    assert "icu" not in arm
    assert x86["python"] != arm["python"]
