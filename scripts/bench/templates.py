"""What a change of one instance's port costs `serfmp render`, with few and with many templates.

The renderer follows 1,000 members, spread evenly over 30 services. Each template lists one service, so a change affects
one file. All templates share the instances, which are built once per change.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from scripts.bench.bench import OURS, Bench
from scripts.bench.discovery import start_agent
from serfmp.wire.messages import Alive
from serfmp.wire.tags import encode_tags
from tests.harness import Agent, eventually
from tests.harness.discovery import DEADLINE_S, own_network
from tests.harness.invented_members import PORT, VERSIONS, address, name, send_gossip
from tests.harness.resources import cpu_time
from tests.harness.web_farm import answer_pings

FEW: Final = 3
MANY: Final = 30
TEMPLATE: Final = "{% for one in services.NAME | passing %}server {{ one.address | host_port(one.port) }}\n{% endfor %}"


def measure(bench: Bench) -> None:
    """Let each renderer follow the changes of one agent with invented members."""
    bench.require("ip")
    bench.require_root()
    members, changes = bench.choose(1000, short=60), bench.choose(10, short=1)
    table, ports = bench.table() if bench.against else bench.table(OURS), count(1000)
    with own_network(), answer_pings():
        agent, _server = start_agent(bench, members, {})
        for number in range(members):
            _announce(agent, number, 80)
            time.sleep(0.002)
        eventually(lambda: sum("role" in one.tags for one in agent.members().values()) == 0, DEADLINE_S, "all services")
        for kind in bench.turns(bench.choose(3, short=1), table.columns):
            costs = {}
            for templates in FEW, MANY:
                with _renderer(bench, kind, agent, templates) as (pid, file):
                    before = after = _await_rest(pid, file, "server")
                    for _ in range(changes):
                        _announce(agent, 0, port := next(ports))
                        after = _await_rest(pid, file, f":{port}\n")
                costs[templates] = 1000 * (after - before) / changes
                table.add(f"CPU time per change with {templates} templates, ms", kind, costs[templates])
            table.add(f"{MANY} templates relative to {FEW}", kind, costs[MANY] / max(costs[FEW], 1), at_most=5)
        agent.close()


def _announce(agent: Agent, number: int, port: int) -> None:
    """Let a member offer its service at a port that is higher than before."""
    tags = encode_tags({f"svc.s{number % MANY}": str(port)})
    send_gossip(agent, [Alive(port, name(number), address(number), PORT, tags, VERSIONS)])


@contextlib.contextmanager
def _renderer(bench: Bench, kind: str, agent: Agent, templates: int) -> Iterator[tuple[int, Path]]:
    """Yield the pid of a renderer, and the file of the first service."""
    directory = Path(mkdtemp(dir=bench.directory))
    words = [sys.executable, "-P", "-m", "serfmp", "render", f"-rpc-addr={agent.options.rpc}", "-wait=50ms:1s"]
    for number in range(templates):
        (directory / f"{number}.j2").write_text(TEMPLATE.replace("NAME", f"s{number}"))
        words.append(f"-template={directory}/{number}.j2:{directory}/{number}")
    with subprocess.Popen(words, env=bench.environment(kind), stderr=subprocess.DEVNULL) as process:
        try:
            yield process.pid, directory / "0"
        finally:
            process.terminate()


def _await_rest(pid: int, file: Path, text: str) -> float:
    """Return the CPU seconds of a renderer once it has written a text, and has finished its other templates."""
    eventually(lambda: text in file.read_text(), DEADLINE_S, "the file is rendered", ignoring=(OSError,))
    used = [0.0]

    def rests() -> bool:
        used.append(cpu_time(pid))
        return used[-1] - used[-2] < 0.001

    eventually(rests, DEADLINE_S, "the renderer rests", interval_s=0.3)
    return used[-1]
