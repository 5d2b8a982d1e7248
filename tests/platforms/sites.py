"""Starts the agents of a scenario. All have one key, and use only 127.0.0.1, because macOS has no 127.0.0.2."""

import contextlib
import json
import shutil
from pathlib import Path

from tests.harness import AnswerRecord, ConnectionLost, Launcher, LoopbackAllocator, RpcError, eventually
from tests.harness.systems import LIMIT_S

KEY = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="
FAILURES = (OSError, ConnectionLost, RpcError)
SCRIPT = Path(__file__).with_name("script.py")


def until(condition, what, ignoring=()):
    return eventually(condition, LIMIT_S, what, ignoring=(*FAILURES, *ignoring), interval_s=0.2)


def script(system, *arguments):
    """Return the `run` of a handler or check that calls `script.py`."""
    return [system.executable, "-I", "-S", "script.py", *arguments]


def ask(asker, node, name, payload=b""):
    """Return the response of a node to a query, which is repeated until there is one."""
    streams = []

    def find_response():
        records = [record for stream in streams for record in stream.records if isinstance(record, AnswerRecord)]
        if sum(record.kind == "done" for record in records) == len(streams):
            streams.append(asker.connect().query(name, payload, nodes=[node.node], timeout_s=5 * (len(streams) + 1)))
        # At the end of a query, Serf may send empty responses without a sender.
        return next((r.payload for r in records if (r.kind, r.sender) == ("response", node.node)), None)

    return until(find_response, f"{node.node} responds to {name}")


def wait_status(agent, node, status):
    until(lambda: agent.statuses().get(node.node) == status, f"{agent.node} shows {node.node} as {status}")


def configure(directory, settings):
    (directory / "agent.json").write_text(json.dumps(settings))


class Site(contextlib.ExitStack):
    """A context manager. At its end it asserts that no agent has logged a traceback."""

    def __init__(self, directory):
        super().__init__()
        self._directory = directory
        self._loopback = self.enter_context(LoopbackAllocator())
        self._launch = self.enter_context(Launcher(directory, self._loopback))
        self._agents = []
        self.push(self._check_logs)

    def endpoint(self):
        return self._loopback.endpoint("127.0.0.1")

    def home(self, node):
        """Return the working directory of a node."""
        directory = self._directory / f"home of {node}"
        if not directory.exists():
            directory.mkdir()
            shutil.copy(SCRIPT, directory)
            (directory / "keyring.json").write_text(json.dumps([KEY]))
        return directory

    def serf(self, node, **options):
        return self._start(self._launch.serf, node, {}, options)

    def serfmp(self, system, node, settings=(), **options):
        return self._start(self._launch.serfmp, node, dict(settings), {"python": system.python, **options})

    def _start(self, start, node, settings, options):
        directory = self.home(node)
        configure(directory, settings)
        extra = ["-config-file=agent.json", "-keyring-file=keyring.json"]
        options = {"bind": self.endpoint(), "rpc": self.endpoint(), "profile": "lan", "log_level": "INFO", **options}
        wait = options.pop("wait", True)
        agent = start(node, directory=directory, extra=extra, wait=False, **options)
        self._agents.append(agent)
        if wait:
            agent.wait_ready(LIMIT_S)
        if wait and options.get("join"):
            # A peer can list the agent before its join has ended, and the join skips the events up to then.
            agent.wait_log("Join completed", LIMIT_S)
        return agent

    def _check_logs(self, *_):
        logs = {agent.node: agent.log() + agent.errors() for agent in self._agents}
        for node, log in logs.items():
            print(f"--- {node}\n{log[-6000:]}")  # noqa: T201  pytest shows it after a failure
        assert [node for node, log in logs.items() if "Traceback" in log] == []
