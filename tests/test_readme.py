"""The README and the pages that are walks work from top to bottom, as written, and print what they show.

They run in a copy of the checkout and in a network namespace, because they use fixed ports. A command whose output is
shown runs again until it prints that, as a reader would try again. `…` in the output stands for any text.
"""

import os
import re
import shutil
import subprocess
import tempfile

import pytest

from tests.harness import NeverHeld, eventually
from tests.pages import ROOT, WALKS

ISOLATED = [
    "unshare",
    *([] if os.geteuid() == 0 else ["--map-root-user"]),
    "--net",
    "--pid",
    "--kill-child",
    "--mount-proc",
]
NETWORK = "ip link add lan up type veth peer name far && ip addr add 10.0.0.1/24 dev lan && ip link set far up"
END = "end of the commands"


class Terminal:
    """A shell with job control, as a reader has."""

    def __init__(self, directory, runtime):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
        self.process = subprocess.Popen(
            [*ISOLATED, "sh", "-c", f"PATH=$PATH:/usr/sbin; {NETWORK} && ip link set lo up && exec bash"],
            cwd=directory,
            env=environment | {"RUNTIME_DIRECTORY": runtime, "PATH": f"{directory}/scripts:{os.environ['PATH']}"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.run("set -m")

    def run(self, commands):
        """Return the exit code and the output."""
        self.process.stdin.write(f'{commands}\necho "{END} $?"\n')
        self.process.stdin.flush()
        output = ""
        for line in self.process.stdout:
            before, is_end, code = line.partition(END)
            output += before
            if is_end:
                return int(code), output
        pytest.fail(f"the shell has ended after {commands}")

    def expect(self, commands, expected):
        pattern = ".*".join(map(re.escape, expected.split("…")))
        try:
            eventually(lambda: re.fullmatch(pattern, self.run(commands)[1], re.DOTALL), 60, commands)
        except NeverHeld:
            assert self.run(commands)[1] == expected


@pytest.fixture
def terminal(tmp_path):
    if not shutil.which("unshare") or subprocess.run([*ISOLATED, "true"], check=False).returncode:
        pytest.skip("namespaces cannot be made here")
    for name in ("scripts", "serfmp", "examples", "requirements.lock", ".venv"):
        (shutil.copytree if name == "scripts" else os.symlink)(ROOT / name, tmp_path / name)
    with tempfile.TemporaryDirectory(prefix="s") as runtime:
        opened = Terminal(tmp_path, runtime)
        yield opened
        opened.process.kill()
        opened.process.communicate()


@pytest.mark.parametrize("page", WALKS)
def test_a_walk_works_from_top_to_bottom(terminal, page):
    blocks = re.findall(r"^```(sh|console)\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    assert blocks
    if missing := [name for name in ("dig", "curl") if f"$ {name} " in str(blocks) and not shutil.which(name)]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    for kind, block in blocks:
        steps = [(block, "")] if kind == "sh" else re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", block, re.MULTILINE)
        for commands, expected in steps:
            if expected:
                terminal.expect(commands, expected)
            else:
                assert terminal.run(commands)[0] == 0, commands


def test_the_first_command_runs_an_agent_until_it_is_interrupted(terminal):
    command = re.search(r"\| run one agent.*`(.*)` \|", (ROOT / "README.md").read_text())[1]
    terminal.run(f"{command} > agent.log &")
    terminal.expect("./scripts/serfmp members", "…  10.0.0.1:7946  alive\n")
    assert terminal.run("kill -INT $! && wait $!")[0] == 0
