"""Clients that others wrote, beside both kinds of agents: each must see the same.

Python's `serfclient` is in `tests/client`; the requests of Serf's own client, recorded, are in `tests/io`.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import pytest

from tests.harness import Agent, Launcher
from tests.harness.rpc import ConnectionLost, RpcClient, RpcError

pytestmark = [pytest.mark.integration, pytest.mark.interop]

SCRIPT: Final = Path(__file__).with_name("node_clients.js")
PACKAGES: Final = ("node-serf@2.0.0", "serf-rpc@0.2.1")

EVENT: Final = {"Name": "deploy", "Coalesce": False}
QUERY: Final = {"Name": "none", "Timeout": 60 * 10**9}
"""It ends after the connection, so no record arrives between the answers."""
ODD_BODIES: Final[tuple[tuple[str, Any], ...]] = (
    ("tags", {"Tags": {"b": "2", "c": None}, "DeleteTags": {"a": "b"}}),
    ("tags", {"DeleteTags": [None, "a"]}),
    ("tags", {"Tags": {"a": 1}}),
    ("join", {"Existing": {}}),
    ("join", {"Existing": "a"}),
    ("members-filtered", {"Tags": {"role": None}}),
    ("members-filtered", {"Name": 5}),
    ("event", {**EVENT, "Payload": [104, 105, None]}),
    ("event", {**EVENT, "Payload": []}),
    ("event", {**EVENT, "Payload": {}}),
    ("event", {**EVENT, "Payload": [256]}),
    ("event", {**EVENT, "Payload": {"a": 1}}),
    ("event", [None, None, 1]),
    ("query", {**QUERY, "Payload": []}),
    ("query", {**QUERY, "FilterNodes": {}, "FilterTags": {"role": None}}),
)
"""Commands with bodies that are not of the documented types: Serf accepts most, and closes the connection otherwise."""


def start_both(launch: Launcher) -> tuple[Agent, Agent]:
    handlers = ["query:load=echo 0.5"]
    return launch.serf("a", tags={"role": "web"}, handlers=handlers), launch.serfmp(
        "a", tags={"role": "web"}, handlers=handlers
    )


def outcome(agent: Agent, command: str, body: Any) -> tuple[str, dict[str, str]]:
    """How the agent answers, and its tags afterwards."""
    with RpcClient(agent.options.rpc) as client:
        try:
            client.call(command, body)
            client.call("get-coordinate", {"Node": "a"})  # the connection is still in step
            answer = "accepted"
        except RpcError as error:
            answer = str(error)
        except ConnectionLost:
            answer = "closed"
    return answer, dict(agent.members()["a"].tags)


def test_bodies_of_odd_types_have_the_same_effect_on_both_agents(launch: Launcher) -> None:
    real, ours = start_both(launch)
    for command, body in ODD_BODIES:
        assert outcome(ours, command, body) == outcome(real, command, body), (command, body)


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the packages of Node, and return their directory."""
    npm = shutil.which("npm")
    if npm is None or shutil.which("node") is None:
        pytest.skip("Node is not installed (Debian: apt-get install nodejs npm)")
    directory = tmp_path_factory.mktemp("node")
    flags = ["--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline", "--fetch-retries=0"]
    command = [npm, "install", f"--prefix={directory}", *flags, *PACKAGES]
    try:
        installed = subprocess.run(command, capture_output=True, check=False, text=True, timeout=120)
    except subprocess.TimeoutExpired:
        pytest.skip("npm does not answer")
    if installed.returncode:
        pytest.skip(f"npm cannot install {' '.join(PACKAGES)}: {installed.stderr[:200]}")
    return directory / "node_modules"


def run_node(agent: Agent, package: str, modules: Path) -> dict[str, list[Any]]:
    """Return results of commands, payloads of events and answers to a query, without addresses."""
    rpc = agent.options.rpc
    ran = subprocess.run(
        ["node", "--no-deprecation", str(SCRIPT), package, rpc.host, str(rpc.port), str(agent.bind)],
        capture_output=True,
        check=False,
        env={**os.environ, "NODE_PATH": str(modules)},
        text=True,
        timeout=60,
    )
    assert ran.returncode == 0, ran.stderr
    results = json.loads(ran.stdout)
    for _, _, response in results:
        if isinstance(response, dict):
            response.pop("Seq", None)
            for member in response.get("Members", ()):
                del member["Addr"], member["Port"]
    records = {kind: sorted(value for name, _, value in results if name == kind) for kind in ("payload", "answer")}
    return {**records, "results": [result for result in results if result[0] not in records]}


@pytest.mark.parametrize("package", ["node-serf", "serf-rpc"])
def test_clients_of_node_see_the_same_from_both_agents(launch: Launcher, node_modules: Path, package: str) -> None:
    expected, came = (run_node(agent, package, node_modules) for agent in start_both(launch))
    # Serf's agent sometimes ends a query with an ack or a response that has no node.
    assert {**came, "answer": None} == {**expected, "answer": None}
    assert [error for _, error, _ in came["results"]] == ["null" if package == "node-serf" else "false"] * 14
    if package == "node-serf":
        assert came["payload"] == ["null", "v1", "v2"]
        assert came["answer"] == [["ack", "a", "null"], ["done", "", "null"], ["response", "a", "0.5\n"]]
