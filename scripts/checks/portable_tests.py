"""Run the tests that need no Linux: those of the system's back end, test clusters, the demo and pasted commands.

Real macOS and Windows machines run this, and so do the emulations. Arguments go to pytest.
"""

import subprocess
import sys
from pathlib import Path

TESTS = "tests/system tests/io/test_listener.py tests/process/test_background.py"


def main() -> int:
    """Return the exit code of pytest."""
    # tests/conftest.py imports the harness, which needs Linux.
    options = ["-q", "--noconftest", "-p", "no:cacheprovider", "-o", f"testpaths={TESTS}"]
    if sys.platform == "win32":
        options += [f"--ignore=tests/system/test_{name}.py" for name in ("paths", "replace_file", "system_disk")]
    command = [
        sys.executable,
        "-m",
        "pytest",
        *options,
        "-m",
        "not (linux or root or quiet or release or soak)",
        *sys.argv[1:],
    ]
    return subprocess.call(command, cwd=Path(__file__).parents[2])


if __name__ == "__main__":
    sys.exit(main())
