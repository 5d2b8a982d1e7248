"""Starts an agent of serfmp or serf, sends it requests and signals, and ends all its processes.

An agent is ready when it has announced the end of its start. All processes that it started are ended with it, by
process id; `left_over` returns those that outlived it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from serfmp.testing.agent_process import OUTPUT_S, STARTED, AgentProcess
from serfmp.testing.processes import END_S
from tests.harness import processes
from tests.harness.addresses import Endpoint
from tests.harness.records import Member
from tests.harness.rpc import ConnectionLost, RpcClient, RpcError, Stream
from tests.harness.waiting import eventually

READY_S = 60.0
"""Maximum seconds until an agent answers. It takes one on an idle machine."""

HANDSHAKE_S = 2.0
"""Maximum seconds of one attempt to connect."""

ROOT = Path(__file__).resolve().parent.parent.parent


@dataclass(frozen=True, slots=True)
class AgentOptions:
    """How to start an agent. `directory` gets its output.

    `extra` is appended to the command line, `env` is added to the environment. `prefix` is a command that executes the
    rest of its command line. `python` runs serfmp.
    """

    node: str
    bind: Endpoint
    rpc: Endpoint
    directory: Path
    join: Sequence[str] = ()
    tags: Mapping[str, str] = field(default_factory=dict)
    handlers: Sequence[str] = ()
    profile: str = "local"
    log_level: str = "DEBUG"
    extra: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    prefix: Sequence[str] = ()
    python: Sequence[str] = (sys.executable,)
    on_host: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    """Moves a client into the agent's network namespace, because an agent with a key obeys no remote client."""

    def flags(self) -> list[str]:
        """Return the flags that both kinds of agents have."""
        flags = [f"-node={self.node}", f"-bind={self.bind}", f"-rpc-addr={self.rpc}"]
        flags += [f"-profile={self.profile}", f"-log-level={self.log_level}"]
        flags += [f"-tag={key}={value}" for key, value in self.tags.items()]
        flags += [f"-event-handler={handler}" for handler in self.handlers]
        flags += [f"-join={address}" for address in self.join]
        return flags


def start_serfmp(options: AgentOptions) -> "Agent":
    """Start an agent of serfmp."""
    # Not in options.directory: the path of a unix socket has at most 107 bytes, and pytest's paths are long.
    runtime = tempfile.TemporaryDirectory(prefix="s")
    command = [
        *options.prefix,
        *options.python,
        "-m",
        "serfmp",
        "agent",
        *options.flags(),
        f"-runtime-dir={runtime.name}",
        *options.extra,
    ]
    return Agent("serfmp", command, options, runtime)


def start_serf(options: AgentOptions) -> "Agent":
    """Start a real agent. Raise FileNotFoundError if serf is not installed."""
    program = shutil.which("serf")
    if program is None:
        message = "the real serf is not on PATH"
        raise FileNotFoundError(message)
    return Agent("serf", [*options.prefix, program, "agent", *options.flags(), *options.extra], options)


class Agent(AgentProcess):
    """One agent, from its start to the end of all its processes."""

    def __init__(
        self,
        kind: str,
        command: Sequence[str],
        options: AgentOptions,
        runtime: tempfile.TemporaryDirectory[str] | None = None,
    ) -> None:
        self._runtime = runtime
        self.kind = kind
        self.options = options
        self.command = tuple(command)
        self._client: RpcClient | None = None
        self._others: list[RpcClient] = []
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("SERF_")}
        path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
        environment = {**inherited, "PYTHONPATH": path, **options.env}
        super().__init__(command, environment, options.directory, cwd=options.directory)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def share_runtime_directory(self) -> None:
        """Let other users pass through the temporary directory that holds the agent's sockets."""
        assert self._runtime is not None
        Path(self._runtime.name).chmod(0o711)

    def __repr__(self) -> str:
        return f"<{self.kind} {self.options.node} {self.options.bind} pid {self.pid} exit {self._process.returncode}>"

    @property
    def node(self) -> str:
        """Name of the node."""
        return self.options.node

    @property
    def bind(self) -> Endpoint:
        """Address for gossip."""
        return self.options.bind

    # --- output and processes ----------------------------------------------------------------------------------------

    def list_problems(self) -> list[str]:
        """Return the errors and warnings in the log, except a true warning about this machine's open file limit."""
        from serfmp.process.resources import DESCRIPTORS  # only here, because `tests.day` must not load the agent
        from serfmp.system.host import hard_limit

        lines = [line for line in self.log().splitlines() if "[WARN]" in line or "[ERR]" in line]
        is_low = (hard_limit("open_files") or DESCRIPTORS) < DESCRIPTORS
        return [line for line in lines if not (is_low and "the open file limit is only" in line)]

    def log_after(self, position: int) -> bytes:
        """Return the complete lines of standard output after so many bytes."""
        with self._out.open("rb") as file:
            file.seek(position)
            text = file.read()
        return text[: text.rfind(b"\n") + 1]

    def wait_ready(self, deadline_s: float = READY_S) -> Self:
        """Wait until all processes serve, `-join` has ended, and the log shows the lines that were held until then.

        Peers can list the agent before that, but its join skips their events. Raise RuntimeError if the agent ends.
        """
        eventually(
            lambda: STARTED in self.log() or self._fail_if_ended(), deadline_s, f"{self!r} has started", is_patient=True
        )
        return self

    def wait_answering(self, deadline_s: float = READY_S) -> Self:
        """Wait until RPC answers a handshake, which it does during the start. Raise RuntimeError if the agent ends."""

        def answers() -> bool:
            self._fail_if_ended()
            with RpcClient(self.options.rpc, deadline_s=HANDSHAKE_S):
                return True

        eventually(
            answers,
            deadline_s,
            f"{self!r} answers on {self.options.rpc}",
            ignoring=(OSError, ConnectionLost),
            is_patient=True,
        )
        return self

    def _fail_if_ended(self) -> None:
        if self.has_ended:
            self._writer.join(OUTPUT_S)
            message = f"{self!r} ended before it was ready:\n{self.log()}{self.errors()}"
            raise RuntimeError(message)

    def wait_log(self, text: str, deadline_s: float) -> None:
        """Wait until the output contains a text."""
        eventually(lambda: text in self.log(), deadline_s, f"{text!r} in the log of {self!r}")

    def wait_exit(self, deadline_s: float) -> int:
        """Wait until the first process ends. Return its exit code, or minus the signal that ended it.

        The log is then complete, unless a handler's daemon still has the pipe.
        """
        try:
            code = self._process.wait(deadline_s)
        except subprocess.TimeoutExpired as error:
            message = f"{self!r} still ran after {deadline_s:g} s:\n{self.log()[-4000:]}"
            raise AssertionError(message) from error
        self._writer.join(OUTPUT_S)
        return code

    def pids_by_role(self) -> dict[str, tuple[int, ...]]:
        """Return the process ids by the roles in their titles. The role `other` has all processes without a title."""
        found: dict[str, list[int]] = {}
        for process in processes.tree(self.root):
            if processes.is_running(process):
                role = "supervisor" if process.pid == self.pid else processes.role_of(process) or "other"
                found.setdefault(role, []).append(process.pid)
        return {role: tuple(sorted(pids)) for role, pids in found.items()}

    # --- requests -----------------------------------------------------------------------------------------

    def connect(self, *, auth_key: str = "") -> RpcClient:
        """Return a new RPC connection, which is closed with the agent."""
        with self.options.on_host():
            client = RpcClient(self.options.rpc, auth_key=auth_key)
        self._others.append(client)
        return client

    def client(self) -> RpcClient:
        """Return the connection that the following methods use; open a new one if it was lost."""
        if self._client is None or not self._client.is_connected:
            if self._client is not None:
                self._client.close()
            with self.options.on_host():
                self._client = RpcClient(self.options.rpc)
        return self._client

    def members(self) -> dict[str, Member]:
        """Return the known members by name."""
        return {member.name: member for member in self.client().members()}

    def statuses(self) -> dict[str, str]:
        """Return the status of members by name."""
        return {member.name: member.status for member in self.client().members()}

    def wait_statuses(self, expected: Mapping[str, str], deadline_s: float) -> None:
        """Wait until the agent shows exactly these members in these states."""

        def seen() -> bool:
            statuses.clear()
            statuses.update(self.statuses())
            return statuses == dict(expected)

        statuses: dict[str, str] = {}
        try:
            eventually(seen, deadline_s, f"{self!r} sees {dict(expected)}", ignoring=(OSError, ConnectionLost))
        except AssertionError as error:
            error.add_note(f"members at the end: {statuses}")
            raise

    def join(self, *others: "Agent | str", replay: bool = False) -> int:
        """Join other agents. Return the number of those that were reached."""
        addresses = [other if isinstance(other, str) else str(other.bind) for other in others]
        return self.client().join(addresses, replay=replay)

    def event(self, name: str, payload: bytes = b"", *, coalesce: bool = False) -> None:
        """Send a user event."""
        self.client().event(name, payload, coalesce=coalesce)

    def set_tags(self, change: Mapping[str, str], delete: Sequence[str] = ()) -> None:
        """Delete, then set tags. On a busy machine the real agent can report a timeout, although it has set them."""
        try:
            self.client().tags(change, delete)
        except RpcError as error:
            if self.kind != "serf" or "timeout waiting for update broadcast" not in str(error):
                raise

    def leave(self) -> None:
        """Request a leave over RPC. The agent then exits."""
        self.client().leave()

    def stream(self, kinds: str = "*") -> Stream:
        """Record events on a new connection."""
        connection = self.connect()
        stream = connection.stream(kinds)
        if self.kind == "serf":
            connection.stats()  # Serf confirms a stream before it subscribes, but subscribes before the next request
        return stream

    def close(self) -> None:
        """End all processes that the agent started, in any state. Can be called again."""
        for client in filter(None, [self._client, *self._others]):
            client.close()
        self._client = None
        self._others.clear()
        try:
            if "COVERAGE_PROCESS_CONFIG" in os.environ and self.kind == "serfmp":
                # A killed process does not write which lines it has executed.
                self._process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.wait(END_S)
            super().close()
        finally:
            if self._runtime is not None:
                self._runtime.cleanup()
