"""Rollouts: their speed beside Ansible.

Twelve agents run a script that only records its start and end, three at a time. Ansible runs the same script with
`serial: 3`, local connections, pipelining and no facts. The delay between scripts includes the records that both nodes
sync to disk.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from scripts.bench.bench import OURS, Bench
from tests.harness.rollouts import Fleet

ANSIBLE: Final = "ansible-playbook"

PLAYBOOK: Final = """\
- hosts: all
  serial: {window}
  gather_facts: false
  tasks:
    - command:
        cmd: sh {directory}/deploy
        stdin: "{{{{ payload }}}}"
      environment:
        TRACE: {directory}/trace
        HOOKS: {directory}/hooks
        SERF_SELF_NAME: "{{{{ inventory_hostname }}}}"
"""


def measure(bench: Bench) -> None:
    """Run a script that only notes its start and end on 12 nodes, 3 at a time."""
    bench.require(ANSIBLE)
    size, window = bench.choose((12, 3), short=(2, 1))
    table = bench.table(OURS, ANSIBLE)
    fleet = Fleet(bench.launch, bench.directory / "fleet", profile="lan", env=bench.environment())
    nodes = [f"node{number:02}" for number in range(size)]
    for node in nodes:
        fleet.add(node)
    fleet.wait_alive()
    playbook = bench.directory / "playbook.yml"
    playbook.write_text(PLAYBOOK.format(window=window, directory=fleet.directory))
    for number, kind in enumerate(bench.turns(bench.choose(5, short=1), table.columns)):
        payload, began = f"v{number}", time.perf_counter()
        done = (
            fleet.run(nodes[0], "deploy", payload, f"-parallel={window}")
            if kind == OURS
            else _run_ansible(playbook, nodes, payload)
        )
        seconds = time.perf_counter() - began
        if done.returncode or sorted(fleet.begun(payload)) != nodes or fleet.most_at_once(payload) > window:
            raise RuntimeError(f"{kind} ran {fleet.trace(payload)}: {done.stdout}{done.stderr}")
        table.add(f"{size} nodes, {window} at a time: the command, s", kind, seconds, at_most=0.5, times=ANSIBLE)
        trace = fleet.trace(payload)
        starts, ends = (sorted(line.at for line in trace if line.is_end == is_end) for is_end in (False, True))
        delays = [1000 * (start - end) for start, end in zip(starts[window:], ends, strict=False)]
        table.add("from the end of a script to the start of the next, ms", kind, *delays, at_most=100)


def _run_ansible(playbook: Path, nodes: list[str], payload: str) -> subprocess.CompletedProcess[str]:
    """Run Ansible in its fastest ordinary form: local connections, pipelining, no facts, a known interpreter."""
    home = str(playbook.parent / "ansible")
    variables = {"ANSIBLE_HOME": home, "ANSIBLE_REMOTE_TMP": home, "ANSIBLE_PIPELINING": "1", "LC_ALL": "C.UTF-8"}
    extra = json.dumps({"payload": payload, "ansible_python_interpreter": sys.executable})
    command = [ANSIBLE, "-c", "local", "-i", ",".join(nodes) + ",", "-e", extra, str(playbook)]
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env=os.environ | variables,
        text=True,
        timeout=120,
        check=False,
    )
