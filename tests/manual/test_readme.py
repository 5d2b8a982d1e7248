"""The README and the pages that are walks work from top to bottom, as written, and print what they show.

They run in a copy of the checkout and in a network namespace, because they use fixed ports.
"""

import os
import re
import shutil
import tempfile

import pytest

from tests.harness.network import isolating_command
from tests.harness.programs import require
from tests.harness.terminal import Terminal
from tests.manual.pages import ROOT, WALKS

pytestmark = pytest.mark.integration

NETWORK = "ip link add lan up type veth peer name far && ip addr add 10.0.0.1/24 dev lan && ip link set far up"


@pytest.fixture
def terminal(tmp_path):
    for name in ("scripts", "serfmp", "examples", "requirements.lock", ".venv"):
        (shutil.copytree if name == "scripts" else os.symlink)(ROOT / name, tmp_path / name)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
    with tempfile.TemporaryDirectory(prefix="s") as runtime:
        opened = Terminal(
            [*isolating_command(), "sh", "-c", f"{NETWORK} && ip link set lo up && exec bash"],
            cwd=tmp_path,
            env=environment | {"RUNTIME_DIRECTORY": runtime, "PATH": f"{tmp_path}/scripts:{os.environ['PATH']}"},
        )
        yield opened
        opened.close()


@pytest.mark.parametrize("page", WALKS)
def test_a_walk_works_from_top_to_bottom(terminal, page):
    text = (ROOT / page).read_text()
    require(*(name for name in ("dig", "curl") if f"$ {name} " in text))
    terminal.walk(page, start="\n## ")


def test_the_readme_works_up_to_the_demo(terminal):
    terminal.walk("README.md", start="\n## ", end="./scripts/demo")
    assert terminal.run("wait $ONE")[0] == 0


def test_the_first_command_runs_an_agent_until_it_is_interrupted(terminal):
    command = re.search(r"\| Run one agent.*`(.*)` \|", (ROOT / "README.md").read_text())[1]
    terminal.run(f"{command} > agent.log &")
    terminal.expect("./scripts/serfmp members", "…  10.0.0.1:7946  alive\n")
    assert terminal.run("kill -INT $! && wait $!")[0] == 0


def test_the_python_example_prints_what_it_shows_with_a_development_agent(terminal, tmp_path):
    readme = (ROOT / "README.md").read_text()
    (program,) = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
    (tmp_path / "example.py").write_text(program)
    installed = tmp_path / "installed"
    installed.mkdir()
    (installed / "broken.json").write_text("{")
    variables = f"TMPDIR={tmp_path}/tmp CONFIGURATION_DIRECTORY={installed} STATE_DIRECTORY={installed}"
    terminal.run(f"mkdir tmp; {variables} {re.search('To try it, start `(.*?)`', readme)[1]} > agent.log &")
    terminal.expect("grep -o 'Web UI.*' agent.log", "Web UI: http://127.0.0.1:8500/\n")
    assert terminal.run(".venv/bin/python example.py") == (0, program.rpartition("# ")[2])
    assert list(tmp_path.glob("tmp/serfmp-dev-*/*"))
    assert terminal.run("kill -INT $! && wait $!")[0] == 0
    assert [path.name for path in (*tmp_path.glob("tmp/serfmp-dev-*"), *installed.iterdir())] == ["broken.json"]
