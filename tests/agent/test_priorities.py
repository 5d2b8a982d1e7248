"""Nice values of the agent's processes and of scripts."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from serfmp.agent.roles import DEFAULT_NICE, ROLES
from tests.harness import Launcher, eventually
from tests.harness.files import lines

pytestmark = pytest.mark.integration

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


def test_queries_run_at_the_priority_of_checks_unless_nice_is_set(launch: Launcher, tmp_path: Path) -> None:
    (tmp_path / "ops.py").write_text(f"""
import os
def note(event):
    with open({str(tmp_path / "pids")!r}, "a") as file:
        file.write(f"python-{{event.name}} {{os.getpid()}}\\n")
""")
    shared = tmp_path / "shared.py"
    shared.write_text((tmp_path / "ops.py").read_text().replace("python-", "shared-"))
    script = f"echo script-$SERF_USER_EVENT$SERF_QUERY_NAME $$ >> '{tmp_path}/pids'; exec sleep 600"
    function = f"{tmp_path}/ops.py:note"
    handlers = [
        f"user:event,query:query={script}",
        {"on": ["query:set"], "run": script, "nice": 10},
        {"on": ["query:set"], "python": function, "nice": 10},
        *({"on": [on], "python": one} for on in ("user:event", "query:query") for one in (function, f"{shared}:note")),
    ]
    modules = [{"module": str(shared), "shared_host": True}]
    (tmp_path / "agent.json").write_text(json.dumps({"event_handlers": handlers, "handlers": modules}))
    agent = launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])
    agent.event("event")
    for name in ("query", "set"):
        agent.connect().query(name, timeout_s=DEADLINE_S)
    urgent = 0 if may_raise_priority() else DEFAULT_NICE
    added = dict.fromkeys(["script-query", "python-query", "shared-query", "shared-event"], urgent)
    added |= dict.fromkeys(["script-event", "script-set", "python-event", "python-set"], 10)
    wanted = {name: {min(os.nice(0) + increment, 19)} for name, increment in added.items()}

    def read_priorities() -> dict[str, set[int]]:
        return {name: nice_values(int(pid)) for name, pid in map(str.split, lines(tmp_path / "pids"))}

    eventually(lambda: read_priorities() == wanted, DEADLINE_S, f"the nice values are {wanted}")
