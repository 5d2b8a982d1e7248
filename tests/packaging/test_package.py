"""The files of the Debian package that scripts/build-deb makes."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from serfmp import __version__
from serfmp.cli.catalog import COMMANDS, load_command
from tests.harness.agents import ROOT
from tests.harness.debian import BUILD_TOOLS, debian_package
from tests.harness.programs import require

pytestmark = pytest.mark.integration


def run(*command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the files of the package."""
    directory = tmp_path_factory.mktemp("package")
    assert run("dpkg-deb", "--extract", debian_package(), directory).returncode == 0
    return directory


def test_the_package_has_the_version_of_serfmp_and_needs_its_minor_version_of_python() -> None:
    fields = run("dpkg-deb", "--field", debian_package()).stdout
    python = run("/usr/bin/python3", "--version").stdout.split()[1].rpartition(".")[0]
    assert f"\nVersion: {__version__}\n" in fields
    assert f"\nDepends: python{python}, " in fields


def test_the_package_has_exactly_the_locked_libraries_and_names_each_in_its_copyright(files: Path) -> None:
    locked = set(re.findall(r"^([\w-]+)==(\S+)", (ROOT / "requirements.lock").read_text(), re.MULTILINE))
    text = (files / "usr/share/doc/serfmp/copyright").read_text()
    named = set(re.findall(r"this package contains (\S+) (\S+),", text.lower()))
    assert named == locked


def test_the_manual_is_installed_without_broken_links(files: Path) -> None:
    manual = files / "usr/share/doc/serfmp/docs"
    assert (manual / "guides/systemd.md").is_file()
    assert [path for path in manual.rglob("*") if not path.exists()] == []


def test_the_help_names_the_installed_manual(files: Path) -> None:
    (libraries,) = files.glob("usr/lib/serfmp/lib/python3*/site-packages")
    text = subprocess.check_output(["/usr/bin/python3", "-B", "-m", "serfmp", "--help"], cwd=libraries, text=True)
    assert f"Manual: {files}/usr/share/doc/serfmp/docs/README.md\n" in text


def test_each_command_has_a_man_page_with_its_flags_and_examples(files: Path) -> None:
    require("man")

    def read(page: str) -> str:
        done = run("man", "--warnings", "--local-file", files / f"usr/share/man/man1/{page}.1.gz", MANWIDTH="4000")
        assert (done.returncode, done.stderr) == (0, "")
        return " ".join(done.stdout.split())

    overview = read("serfmp")
    for name in COMMANDS:
        assert f"serfmp-{name}(1)" in overview
        command, page = load_command(name), read(f"serfmp-{name}")
        texts = [*command.examples, *(text for row in command.flag_texts() for text in row)]
        assert [text for text in texts if " ".join(text.split()) not in page] == []


@pytest.mark.parametrize(
    ("shell", "path"),
    [
        ("bash", "bash-completion/completions/serfmp"),
        ("zsh", "zsh/vendor-completions/_serfmp"),
        ("fish", "fish/vendor_completions.d/serfmp.fish"),
    ],
)
def test_the_script_for_completion_is_where_the_shell_looks(files: Path, shell: str, path: str) -> None:
    assert (files / "usr/share" / path).read_text() == run(ROOT / "scripts/serfmp", "completion", shell).stdout


@pytest.mark.release
@pytest.mark.timeout(600)
def test_lintian_has_no_error_or_warning_that_is_not_explained() -> None:
    require("lintian")
    done = run("lintian", "--allow-root", "--fail-on=error,warning", debian_package())
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("flags", "variables", "error"),
    [(["--version=one two"], {}, "one two"), ([], {"SOURCE_DATE_EPOCH": "today"}, "must be a number")],
)
def test_wrong_input_ends_the_build_with_its_reason(tmp_path: Path, flags, variables, error: str) -> None:
    require(*BUILD_TOOLS)
    done = run(ROOT / "scripts/build-deb", "--output", tmp_path, *flags, **variables)
    assert (done.returncode, list(tmp_path.iterdir())) == (1, [])
    assert error in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.release
def test_a_build_in_another_place_and_with_another_mask_has_the_same_bytes(tmp_path: Path) -> None:
    require("dpkg-deb")
    copy = tmp_path / "checkout"
    shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "build", "tests"), copy_function=shutil.copy)
    packages = []
    for checkout, mask in ((ROOT, "022"), (copy, "077")):
        script = f"umask {mask}; {checkout}/scripts/build-deb --output {tmp_path / mask} --version 1.2.3-4"
        done = run("sh", "-c", script, SOURCE_DATE_EPOCH="1700000000")
        assert done.returncode == 0, done.stderr
        packages.append(Path(done.stdout.splitlines()[-1]))
    assert run("cmp", *packages).returncode == 0
