"""Nice values of the agent's processes and of scripts."""

from __future__ import annotations

import os
from pathlib import Path

from serfmp.agent.roles import DEFAULT_NICE, ROLES
from tests.harness import Launcher, eventually

DEADLINE_S = 60.0


def nice_values(pid: int) -> set[int]:
    """Of all threads of a process."""
    stats = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")]
    return {int(stat.rpartition(")")[2].split()[16]) for stat in stats}


def may_raise_priority() -> bool:
    """Whether processes started here may lower their nice value."""
    pid = os.fork()
    if pid == 0:
        try:
            os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, 0) + ROLES["gossip"].nice)
        except OSError:
            os._exit(1)
        os._exit(0)
    return os.waitpid(pid, 0)[1] == 0


def test_acks_go_first_and_scripts_are_measured_from_the_agent(launch: Launcher, tmp_path: Path) -> None:
    # The worker sets the nice value right after it has started the script.
    script = f"sleep .3; cat /proc/$$/stat > {tmp_path}/s; mv {tmp_path}/s {tmp_path}/stat"
    config = tmp_path / "agent.json"
    config.write_text(f'{{"event_handlers": [{{"on": ["user"], "run": "{script}", "nice": 1}}]}}')
    agent = launch.serfmp("one", extra=[f"-config-file={config}"])
    own = os.getpriority(os.PRIO_PROCESS, 0)
    privileged = may_raise_priority()
    agent.event("x")
    eventually((tmp_path / "stat").exists, DEADLINE_S, "the script runs")
    wanted = {"supervisor": own, "detector": own, "gossip": own + ROLES["gossip"].nice if privileged else own}
    for role, pids in agent.pids_by_role().items():
        if role != "other":
            for pid in pids:
                assert nice_values(pid) == {min(wanted.get(role, own + DEFAULT_NICE), 19)}, role
    script_nice = int((tmp_path / "stat").read_text().rpartition(")")[2].split()[16])
    assert script_nice == min(own + (1 if privileged else DEFAULT_NICE), 19)
