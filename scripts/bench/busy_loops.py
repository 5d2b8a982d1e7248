"""Whether agents that write to their disks keep their processes and members at a load of 60. `--repeat 10`: 20 min.

Three agents share one control group with 60 busy loops. Each stores a value and sends an event every second.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from functools import partial

import psutil

from scripts.bench.bench import Bench, UnavailableError
from scripts.bench.overload import busy_processes
from serfmp.client import Client, ClientError
from tests.harness import Agent
from tests.harness.cluster import wait_alive
from tests.harness.host_faults import control_group, has_controller, move_to_group
from tests.harness.load import Repeater
from tests.harness.processes import tree

_numbers = itertools.count()


def measure(bench: Bench) -> None:
    """Run three agents of each checkout, each of which stores a value and sends an event every second."""
    if not has_controller("cpu"):
        raise UnavailableError("needs root and control groups version 1")
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2])
    loops, seconds = bench.choose((60, 120 * bench.repeat), short=(1, 1))
    clusters = {kind: _start_cluster(bench, kind) for kind in table.columns}
    agents = list(itertools.chain(*clusters.values()))
    with control_group("cpu", agents[0]) as group, contextlib.ExitStack() as stack:
        stack.enter_context(busy_processes(loops, seconds + 60))
        time.sleep(1)  # until `timeout` has started its shell
        # Otherwise the kernel gives each session, and so each agent, as much time as all loops together.
        move_to_group([process.pid for process in tree(psutil.Process())[1:]], group)
        for agent in agents:
            stack.enter_context(Repeater(1, partial(_use, agent)))
        time.sleep(seconds)
    for kind, cluster in clusters.items():
        log = "".join(agent.log() for agent in cluster)
        label = f"{seconds / 60:.3g} min beside {loops} busy loops: replaced processes"
        table.add(label, kind, log.count("; starting generation"), at_most=0)
        table.add("members that were declared failed", kind, log.count("EventMemberFailed"), at_most=0)
        table.add(
            "Lamport time of the events that followed the writes",
            kind,
            int(cluster[0].client().stats()["serf"]["event_time"]),
        )


def _start_cluster(bench: Bench, kind: str) -> list[Agent]:
    agents: list[Agent] = []
    for number in range(3):
        home = bench.directory / f"{kind}-{number}"
        flags = ["-orchestration", f"-state-dir={home}", f"-snapshot={home}.snapshot"]
        agents.append(bench.start(kind, f"node-{number}", join=agents[:1], extra=flags, handlers=["user=true"]))
    wait_alive(agents)
    return agents


def _use(agent: Agent) -> None:
    with contextlib.suppress(ClientError), Client(str(agent.options.rpc)) as client:
        client.set_value(agent.node, b"%d" % next(_numbers))
        client.event("tick", coalesce=False)
