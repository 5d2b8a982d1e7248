"""Runs the demo, and the commands that it prints."""

import contextlib
import os
import re
import subprocess

import psutil

from tests.harness import Endpoint, eventually, processes
from tests.harness.agents import ROOT
from tests.harness.discovery import DEADLINE_S, http_get

FIRST_PORT = 10_000 + os.getpid() % 300 * 25
"""Below the ports of the harness, and different for each process that runs tests."""


@contextlib.contextmanager
def run_demo(program=("./scripts/demo",), directory=ROOT):
    """Yield the demo, its instructions, and all its processes."""
    command = [*program, f"--port={FIRST_PORT}"]
    with subprocess.Popen(
        command,
        cwd=directory,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=os.environ | {"SHELL": "/bin/sh"},
    ) as demo:
        root, text = psutil.Process(demo.pid), ""
        try:
            while "Ctrl-C" not in text:
                line = demo.stdout.readline()
                assert line, text
                text += line
            yield demo, text, processes.tree(root)
        finally:
            processes.kill_tree(root)


def get(path):
    return http_get(Endpoint("127.0.0.1", FIRST_PORT), path)


def list_states():
    return [instance["state"] for instance in get("/services").json()["services"]]


def mask_times(text):
    return re.sub(r"Rollout \w+|\d\d:\d\d:\d\d|after [\w.]+", "", text)


def run_instructions(text, directory, last=""):
    """Paste the printed commands into sh, up to the `last` one. Return the output, with each exit code."""
    assert f"http://127.0.0.1:{FIRST_PORT}/ " in text
    lines = re.findall(r"^  (.*)", text.replace("serfmp top", "serfmp top -once"), re.MULTILINE)
    script = "".join(f'{line}\necho "exit $?"\n' for line in lines[: lines.index(last) + 1 if last else None])
    # A person types more slowly than the handler runs.
    script = re.sub(
        r"(?m)^.* handlers --cluster$", r"for _ in $(seq 50); do \g<0> >/dev/null || break; done; \g<0>", script
    )
    # An event for another host must not replace the one before it.
    script = re.sub(r"(.* (?:break|crash)) web\d", r"\g<0>\n\1 web9", script)
    return subprocess.check_output(["sh", "-c", script], cwd=directory, stderr=subprocess.STDOUT, text=True)


def follow_instructions(text, directory):
    """Run the printed commands, and check the effect of each."""
    assert list_states() == ["passing"] * 5
    output = run_instructions(text, directory)
    assert [code for code in re.findall(r"(?m)^exit (\d+)", output) if code != "0"] == ["1", "1"], output
    assert re.search(r"(?m)^web3 +demo +failing .* user:fail: exit status 1", output), output
    assert "ok on web2, web3, web4, web5\n    v2\nok on web1\n    v3\n" in output
    assert len(re.findall(r"web\d\.node\.serf", output)) == 5
    printed = mask_times(output.replace(str(FIRST_PORT + 10), "18510")).splitlines()
    for line in re.search(r"(?s)```console\n(\$ serfmp rollout .*?)```", (ROOT / "README.md").read_text())[
        1
    ].splitlines():
        if line.startswith("$ "):
            assert f"  {line[2:]}\n" in text
        elif line != "…":
            assert mask_times(line) in printed, output
    assert "app/color" in [value["key"] for value in get("/values").json()["values"]]
    expected = ["passing", "failing", "passing", "unreachable", "passing"]
    eventually(lambda: list_states() == expected, DEADLINE_S, "a service and an agent are down")
    eventually(lambda: "version v2" in get("/checks").json()["checks"][0]["output"], DEADLINE_S, "the good version")
