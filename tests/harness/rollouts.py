"""A cluster for rollouts, whose handlers write what they do to a trace: the judge of order, window and repetition."""

import json
import os
import random
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.harness.agents import ROOT, Agent
from tests.harness.cluster import wait_alive
from tests.harness.commands import LIMIT_S, SERFMP
from tests.harness.launcher import Launcher
from tests.harness.waiting import eventually

HANDLER: Final = """read -r payload
echo "$payload $SERF_SELF_NAME begins $(date +%s.%N)" >> "$TRACE"
if [ -e "$HOOKS/$payload" ]; then . "$HOOKS/$payload"; fi
echo "$payload $SERF_SELF_NAME ends $(date +%s.%N)" >> "$TRACE"
echo "runs $payload"
"""


@dataclass(frozen=True, slots=True)
class TraceLine:
    """The beginning or the end of a handler."""

    node: str
    is_end: bool
    at: float


class Fleet:
    """Agents with a handler for `query:deploy`. `hook` sets what the handler does for a payload."""

    def __init__(self, launch: Launcher, directory: Path, **options: Any) -> None:
        self._launch = launch
        self.directory = directory
        self._options = {"log_level": "INFO", **options}
        self._given: dict[str, tuple[str, dict[str, Any]]] = {}
        self.agents: dict[str, Agent] = {}
        (directory / "hooks").mkdir(parents=True)
        (directory / "trace").touch()
        (directory / "deploy").write_text(HANDLER)

    def add(self, node: str, kind: str = "tagged", **given: Any) -> Agent:
        """Start an agent: `tagged`, `untagged` or `serf`. For the options, see `Launcher.serfmp`."""
        options = {"handlers": [f"query:deploy=sh {self.directory}/deploy"], **self._options, **given}
        paths = {"TRACE": str(self.directory / "trace"), "HOOKS": str(self.directory / "hooks")}
        options["env"] = {**options.get("env", {}), **paths}
        if kind == "tagged":
            options["extra"] = ["-orchestration", f"-state-dir={self.state_dir(node)}", *options.get("extra", ())]
        others = [agent for name, agent in self.agents.items() if name != node and not agent.has_ended][:2]
        start = self._launch.serf if kind == "serf" else self._launch.serfmp
        agent = self.agents[node] = start(node, join=others, **options)
        self._given[node] = kind, {**given, "bind": agent.bind, "rpc": agent.options.rpc}
        return agent

    def restart(self, node: str, **changes: Any) -> Agent:
        """Kill an agent with its handlers if it runs, and start it again with its addresses and files."""
        self.agents[node].close()
        kind, given = self._given[node]
        return self.add(node, kind, **{**given, **changes})

    def wait_alive(self) -> None:
        """Wait until all agents show each other as alive."""
        wait_alive(self.agents.values())

    def state_dir(self, node: str) -> Path:
        """Return the directory with the records of a node."""
        return self.directory / f"state-{node}"

    def hook(self, payload: str, script: str) -> None:
        """Let the handler run these shell commands for a payload, between its beginning and its end."""
        (self.directory / "hooks" / payload).write_text(script)

    def block(self, payload: str, nodes: str = "*") -> Path:
        """Let the handler wait on the nodes that match a shell pattern, until the returned file exists."""
        path = self.directory / f"release-{payload}"
        self.hook(payload, f"case $SERF_SELF_NAME in {nodes}) until [ -e {path} ]; do sleep 0.05; done;; esac")
        return path

    def trace(self, payload: str) -> list[TraceLine]:
        """Return what the handlers have done for a payload, in the order in which it happened."""
        rows = [line.split() for line in (self.directory / "trace").read_text().splitlines()]
        return [TraceLine(row[1], row[2] == "ends", float(row[3])) for row in rows if row[0] == payload]

    def begun(self, payload: str) -> list[str]:
        """Return the nodes on which the handler has begun, in that order."""
        return [line.node for line in self.trace(payload) if not line.is_end]

    def wait_begun(self, payload: str, *nodes: str) -> None:
        """Wait until the handler has begun on these nodes."""
        eventually(lambda: set(nodes) <= set(self.begun(payload)), LIMIT_S, f"{payload} begins on {nodes}")

    def most_at_once(self, payload: str) -> int:
        """Return the largest number of handlers that ran at once, of those that came to their end."""
        lines = self.trace(payload)
        ended = {line.node for line in lines if line.is_end}
        steps = [-1 if line.is_end else 1 for line in lines if line.node in ended]
        return max((sum(steps[: count + 1]) for count in range(len(steps))), default=0)

    def spawn(self, via: str, *words: str, **streams: Any) -> "subprocess.Popen[str]":
        """Start `serfmp rollout` against the agent of a node."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
        environment |= {**self._options.get("env", {}), **streams.pop("env", {})}
        environment["SERF_RPC_ADDR"] = str(self.agents[via].options.rpc)
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams}
        with self.agents[via].options.on_host():
            return subprocess.Popen([*SERFMP, "rollout", *words], cwd=ROOT, env=environment, text=True, **streams)

    def run(self, via: str, *words: str, limit_s: float = LIMIT_S) -> "subprocess.CompletedProcess[str]":
        """Run `serfmp rollout` against the agent of a node."""
        return finish(self.spawn(via, *words), limit_s)


def finish(command: "subprocess.Popen[str]", limit_s: float = LIMIT_S) -> "subprocess.CompletedProcess[str]":
    """Wait for a command, and kill it if it takes too long."""
    with command:
        try:
            output, errors = command.communicate(timeout=limit_s)
        finally:
            command.kill()
    return subprocess.CompletedProcess(command.args, command.returncode, output, errors)


def states(done: "subprocess.CompletedProcess[str]") -> dict[str, str]:
    """Return the state of each node from the output of a command with `-format=json`."""
    assert done.stdout.startswith("{"), done.stdout + done.stderr
    return {row["node"]: row["state"] for row in json.loads(done.stdout)["nodes"]}


def survive_kill(fleet: Fleet, payload: str, victim: str, rng: random.Random, parallel: int) -> Counter[str]:
    """Kill a `command`, a `worker` or an `agent` at a random moment of a rollout, and resume it from another host.

    Assert that no node ran twice or was forgotten, and that the window held. Return the number of nodes in each state.
    """
    nodes = sorted(node for node, agent in fleet.agents.items() if "-orchestration" in agent.command)
    fleet.hook(payload, "sleep 0.3")
    via = rng.choice(sorted(fleet.agents))
    words = ["deploy", payload, f"-parallel={parallel}", "-max-failures=100%", "-timeout=3s", "-format=json"]
    words += [f"-node={node}" for node in nodes]
    with fleet.spawn(via, *words) as command:
        assert command.stderr is not None
        rollout = command.stderr.readline().split()[1].rstrip(":")
        eventually(lambda: any(fleet.directory.glob(f"state-*/rollout-{rollout}")), LIMIT_S, "the first claim")
        count = rng.randrange(len(nodes))
        eventually(lambda: len(fleet.begun(payload)) >= count, LIMIT_S, f"{count} nodes have begun")
        time.sleep(rng.uniform(0, 0.3))  # the random moment, not a wait for a condition
        _kill(fleet, victim, (fleet.begun(payload) or nodes)[-1])
        command.kill()
    via = rng.choice([node for node in sorted(fleet.agents) if node != via])
    fleet.wait_alive()
    reported = states(fleet.run(via, "-resume", rollout, "-format=json"))
    begun, ended = Counter(fleet.begun(payload)), {line.node for line in fleet.trace(payload) if line.is_end}
    assert list(reported) == nodes
    for node, state in reported.items():
        assert begun[node] <= 1, f"{node} ran {begun[node]} times in {rollout}"
        assert state in {"ok", "interrupted"}, f"{node} is {state} in {rollout}"
        assert state != "ok" or node in ended, f"{node} is ok in {rollout}, but has not run"
    assert list(reported.values()).count("interrupted") <= (victim != "command")
    assert fleet.most_at_once(payload) <= parallel
    return Counter(reported.values())


def _kill(fleet: Fleet, victim: str, node: str) -> None:
    """Kill the worker or the agent of a node."""
    if victim == "agent":
        fleet.restart(node)
    elif victim == "worker":
        kill_workers(fleet.agents[node])


def kill_workers(agent: Agent) -> None:
    """Kill the workers of an agent."""
    pids: Sequence[int] = [pid for role, pids in agent.pids_by_role().items() if "worker" in role for pid in pids]
    assert pids
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
