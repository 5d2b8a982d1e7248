"""Creates or updates `.venv` in the checkout. `scripts/setup` runs this module with a suitable Python.

Needs only the standard library and pip. pip installs the versions in the lock files, and only files with the listed
hashes; `scripts/lock` updates them.

The environment contains copies of the lock files from which it was installed, so that callers can check it with `cmp`.
They are written last, so that an interrupted setup is repeated. A file lock makes a second setup wait for the first.
The project itself is not built: a relative `.pth` file names the checkout. Messages go to standard error.
"""

import fcntl
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = ROOT / ".venv"
PYTHON = ENVIRONMENT / "bin" / "python"
LOCKS = {"run": ("requirements.lock",), "dev": ("requirements.lock", "requirements-dev.lock")}
"""Lock files of each kind of environment. The last one includes the others."""

PIP_FOR_OTHERS = (22, 3)
"""First version of pip that can install into the environment of another Python (`pip --python`)."""

MISLEADING = ("PIP_USER", "PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PYTHONHOME", "PYTHONPATH")
"""Variables that would make pip install the packages elsewhere."""


class SetupError(Exception):
    """The environment cannot be created. The text says why, and what to do."""


def say(text: str) -> None:
    """Print a line of progress."""
    print(f"serfmp: {text}", file=sys.stderr, flush=True)


def stamp(lock: str) -> Path:
    """Return the path of the copy of a lock file in the environment."""
    return ENVIRONMENT / f".{lock}"


def is_current(kind: str) -> bool:
    """Return whether the environment was installed from the present lock files, and its Python runs."""
    try:
        same = all(stamp(lock).read_bytes() == (ROOT / lock).read_bytes() for lock in LOCKS[kind])
    except FileNotFoundError:
        return False
    return same and environment_version() is not None


def environment_version() -> tuple[int, int] | None:
    """Return major and minor version of the environment's Python, or None if it does not run or has no packages."""
    if not PYTHON.exists():
        return None
    code = "import sys, os, sysconfig; print(*sys.version_info[:2], os.path.isdir(sysconfig.get_path('purelib')))"
    result = subprocess.run([PYTHON, "-I", "-c", code], capture_output=True, text=True, check=False)
    words = result.stdout.split()
    if result.returncode != 0 or words[2] != "True":
        return None
    return int(words[0]), int(words[1])


@contextmanager
def setup_lock() -> Iterator[None]:
    """Hold the setup lock of this checkout. The kernel releases it if this process is killed."""
    with (ROOT / ".venv.lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say("waiting for another setup of this checkout")
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def has_module(python: Path | str, module: str) -> bool:
    """Return whether a Python can import a module."""
    found = subprocess.run([python, "-I", "-c", f"import {module}"], capture_output=True, check=False)
    return found.returncode == 0


def own_pip_serves_others() -> bool:
    """Return whether the pip of this Python can install into the new environment, which saves a second copy of pip."""
    try:
        numbers = importlib.metadata.version("pip").split(".")
    except importlib.metadata.PackageNotFoundError:
        return False
    return (int(numbers[0]), int(numbers[1])) >= PIP_FOR_OTHERS


def create_environment() -> None:
    """Create an empty environment. It replaces one that does not work."""
    import venv

    with_pip = not own_pip_serves_others()
    if with_pip and importlib.util.find_spec("ensurepip") is None:
        message = "pip is missing: install it (Debian: apt-get install python3-pip, or python3-venv), then try again"
        raise SetupError(message)
    say(f"creating .venv with Python {sys.version.split()[0]}")
    venv.create(ENVIRONMENT, clear=True, symlinks=True, with_pip=with_pip)


def pip_command() -> list[str]:
    """Return the command of a pip that installs into the environment."""
    if has_module(PYTHON, "pip"):
        return [str(PYTHON), "-I", "-m", "pip"]
    if own_pip_serves_others():
        return [sys.executable, "-I", "-m", "pip", "--python", str(PYTHON)]
    message = f"pip is missing in .venv and in {sys.executable}: remove .venv or install pip, then try again"
    raise SetupError(message)


def install(lock: str) -> None:
    """Install exactly the packages of a lock file."""
    say(f"installing the packages in {lock} (up to a minute; seconds with a warm cache)")
    environment = {name: value for name, value in os.environ.items() if name not in MISLEADING}
    options = ["--quiet", "--no-input", "--no-deps", "--disable-pip-version-check", "--root-user-action=ignore"]
    command = [*pip_command(), "install", *options, "--require-hashes", "-r", str(ROOT / lock)]
    if subprocess.run(command, env=environment, stdout=sys.stderr, check=False).returncode != 0:
        message = (
            f"pip could not install the packages in {lock}; see its messages above. If one of them has no wheel for "
            "this Python yet, name an older one: PYTHON=/path/to/python3 scripts/setup"
        )
        if sys.platform == "darwin":
            message += (
                ". The locked versions need macOS 15 on Apple silicon; for other Macs see docs/reference/platforms.md"
            )
        raise SetupError(message)


def link_project(version: tuple[int, int]) -> None:
    """Add the checkout to the import path of the environment. The path is relative, so both can be moved together."""
    packages = ENVIRONMENT / "lib" / f"python{version[0]}.{version[1]}" / "site-packages"
    (packages / "serfmp-checkout.pth").write_text(os.path.relpath(ROOT, packages) + "\n")


def remember(lock: str) -> None:
    """Copy a lock file into the environment atomically."""
    new = stamp(lock).with_suffix(".new")
    new.write_bytes((ROOT / lock).read_bytes())
    new.replace(stamp(lock))


def set_up(kind: str) -> None:
    """Install the environment from its lock files, unless it is current."""
    with setup_lock():
        if is_current(kind):
            return
        started = time.monotonic()
        # What a failed setup has left must not decide which Python the next one uses.
        is_unfinished = not stamp(LOCKS["run"][0]).exists()
        present = environment_version()
        if present is None or (is_unfinished and present != sys.version_info[:2]):
            create_environment()
        version = environment_version()
        if version is None:
            message = f"the new .venv does not work: {PYTHON} does not run"
            raise SetupError(message)
        locks = LOCKS[kind]
        for lock in LOCKS["dev"]:
            stamp(lock).unlink(missing_ok=True)
        (ENVIRONMENT / ".checked").unlink(missing_ok=True)  # of scripts/serfmp
        install(locks[-1])
        link_project(version)
        # Otherwise the first start compiles the package, which takes seconds: every start if its user cannot write it.
        subprocess.run([PYTHON, "-m", "compileall", "-q", str(ROOT / "serfmp")], check=False)
        for lock in locks:
            remember(lock)
        say(f".venv is ready ({time.monotonic() - started:.0f} s)")


def main() -> int:
    """Set up the kind of environment that the first argument names. Return the exit code."""
    kind = sys.argv[1] if len(sys.argv) == 2 else ""
    if kind not in LOCKS:
        say(f"usage: scripts/setup [{'|'.join(LOCKS)}]")
        return 2
    try:
        set_up(kind)
    except (SetupError, OSError, subprocess.SubprocessError) as error:
        say(str(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
