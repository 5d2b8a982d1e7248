"""Each way of docs/getting-started/install.md installs a command that works outside the checkout, and removes it."""

import os
import re
import shlex
import subprocess
import sys

import pytest

from serfmp import __version__
from tests.manual.pages import ROOT

WAYS = re.findall(
    r"^\| (.+?) \| `(.+)` \| `(.+)` \| `(.+)` \|$", (ROOT / "docs/getting-started/install.md").read_text(), re.MULTILINE
)


def test_the_readme_names_one_of_the_ways():
    assert any(f"`{install}`" in (ROOT / "README.md").read_text() for _, install, _, _ in WAYS)


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    """Return an environment with pipx and uv."""
    directory = tmp_path_factory.mktemp("tools")
    script = f"{shlex.quote(sys.executable)} -m venv {directory}"
    script += f" && {directory}/bin/pip install --no-compile --retries 1 pipx uv"
    done = subprocess.run(script, shell=True, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"no package index can be reached: {done.stderr[-200:]}")
    return directory


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("tool", "install", "program", "remove"),
    [pytest.param(*way, id=way[0], marks=[pytest.mark.release] * (way[0].split(",")[0] == "pip")) for way in WAYS],
)
def test_a_way_installs_and_removes_the_command(tools, tmp_path, tool, install, program, remove):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "PIPX_"))}
    environment |= {
        "HOME": str(tmp_path),
        "PATH": f"{tools}/bin:{os.environ['PATH']}",
        "URL": ROOT.as_uri(),
        "PIP_COMPILE": "0",
    }

    def run(command, directory=ROOT):
        return subprocess.run(
            command, shell=True, cwd=directory, env=environment, capture_output=True, text=True, check=False
        )

    if "git" in tool and run("git rev-parse HEAD").returncode:
        pytest.skip("this is no git checkout")
    done = run(install)
    assert done.returncode == 0, done.stdout + done.stderr
    done = run(f"{program} agent -check -bind=127.0.0.1 -format=json && {program} version", tmp_path)
    assert f"\n{__version__}\n" in done.stdout, done.stderr
    assert run(remove).returncode == 0
    assert run(f"test -e {program}").returncode == 1
