"""Which test files `scripts/test --changed` selects."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

pytestmark = pytest.mark.integration

FILES = {
    "serfmp/low.py": "",
    "serfmp/high.py": "def later():\n    from serfmp import (\n        low,\n    )\n",
    "serfmp/sim.py": "from serfmp.features import detector_parts",
    "serfmp/values/detector/retained.py": "",
    "serfmp/page/__init__.py": "",
    "serfmp/page/routes.py": "",
    "serfmp/page/static/main.js": "",
    "README.md": "",
    "tests/conftest.py": "import serfmp.low",
    "tests/test_low.py": "import serfmp.low",
    "tests/test_high.py": "from serfmp.high import later",
    "tests/test_sim.py": "import serfmp.sim",
    "tests/test_docs.py": "GUIDE = ROOT / 'README.md'",
    "tests/test_agent.py": "@pytest.mark." + "smoke",
    "tests/page/conftest.py": "",
    "tests/page/test_routes.py": "import serfmp.page.routes",
}


@pytest.fixture
def project(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "scripts/checks").mkdir(parents=True)
    shutil.copy(ROOT / "scripts/checks/changed_tests.py", tmp_path / "scripts/checks")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    commit(tmp_path)
    return tmp_path


def commit(project):
    subprocess.run(["git", "add", "."], cwd=project, check=True)
    settings = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *settings, "commit", "-qm", "change"], cwd=project, check=True)


def select(project, *words):
    """Return the short names of the affected and the nearby files."""
    return select_all(project, *words)[:2]


def select_all(project, *words):
    command = [sys.executable, project / "scripts/checks/changed_tests.py", *words]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return tuple(" ".join(sorted(re.findall(r"test_(\w+)", line))) for line in lines)


@pytest.mark.parametrize(
    ("path", "affected", "nearby"),
    [
        ("serfmp/low.py", "agent docs high low", "low"),
        ("serfmp/high.py", "agent docs high", "high"),
        ("serfmp/values/detector/retained.py", "agent docs sim", ""),
        ("serfmp/page/static/main.js", "agent docs routes", ""),
        ("scripts/sim.py", "agent docs", "sim"),
        ("README.md", "docs", ""),
        ("tests/test_new.py", "docs new", "new"),
        ("tests/page/conftest.py", "docs routes", ""),
        ("tests/conftest.py", "agent docs high low routes sim", ""),
    ],
)
def test_a_change_selects_the_tests_that_it_can_affect(project, path, affected, nearby):
    (project / path).write_text("# changed")
    assert select(project) == (affected, nearby)


def test_a_deleted_module_selects_its_importers_and_a_deleted_test_nothing(project):
    (project / "serfmp/low.py").unlink()
    (project / "tests/test_low.py").unlink()
    (project / "serfmp/values/detector/retained.py").unlink()
    assert select(project) == ("agent docs high sim", "")


def test_without_uncommitted_work_the_last_commit_counts_and_a_named_commit_reaches_further(project):
    for name in ("sim", "high"):
        (project / f"tests/test_{name}.py").write_text("# changed")
        commit(project)
    assert [select(project)[1], select(project, "HEAD~2")[1]] == ["high", "high sim"]
    with pytest.raises(subprocess.CalledProcessError) as error:
        select(project, "no-such-branch")
    assert "Cannot compare with no-such-branch" in error.value.stderr


def test_without_git_history_all_tests_are_affected(project):
    shutil.rmtree(project / ".git")
    assert select(project) == ("agent docs high low routes sim", "")


def test_a_script_selects_its_test_in_the_project_folder(project):
    (project / "tests/project").mkdir()
    (project / "tests/project/test_tool.py").touch()
    commit(project)
    (project / "scripts/tool.py").touch()
    assert select(project)[1] == "tool"


@pytest.mark.parametrize(
    ("paths", "nearby", "package"),
    [
        (["serfmp/page/routes.py"], "routes", "browser"),
        (["serfmp/page/static/main.js"], "", "browser routes"),
        (["serfmp/low.py", "tests/page/conftest.py"], "low", ""),
        ([f"serfmp/{name}/new.py" for name in ("page", "b", "c")], "", "browser routes"),
        ([f"serfmp/{name}/new.py" for name in ("page", "b", "c", "d")], "", ""),
    ],
)
def test_a_change_of_up_to_three_packages_selects_their_other_tests(project, paths, nearby, package):
    for name in ("tests/page/views/test_browser.py", "tests/pages/test_other.py"):
        (project / name).parent.mkdir()
        (project / name).touch()
    commit(project)
    for path in paths:
        (project / path).parent.mkdir(exist_ok=True)
        (project / path).write_text("# changed")
    assert select_all(project)[1:] == (nearby, package, "")


@pytest.mark.parametrize("path", ["serfmp/rollout/driver/window.py", "tests/simulator/explorer/suites.py"])
def test_a_change_of_rollouts_selects_all_parts_of_the_explorer(project, path):
    (project / path).parent.mkdir(parents=True)
    (project / path).touch()
    assert select_all(project)[3] == "explorer"
