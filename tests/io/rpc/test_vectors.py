"""Recorded connections of the original agent are repeated with a serfmp agent, and the answers compared."""

from __future__ import annotations

import contextlib
import json
import re
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgpack
import pytest

from tests.harness import Agent, Launcher, LoopbackAllocator, eventually
from tests.io.rpc.stage import RpcStage, member

pytestmark = pytest.mark.integration

DATA: Final = json.loads((Path(__file__).parents[2] / "data" / "rpc-vectors.json").read_text())
VECTORS: Final = {vector["name"]: vector for vector in DATA["vectors"]}

DIFFERENT: Final = {
    "members-filtered-bad-regex": "the answer is an error; Serf closes the connection",
    "header-missing-fields": "a missing field is zero; Serf uses that of the previous header",
    "auth-required-with-body": "the body is read, so there is one error; Serf sends two",
}
ABSENT: Final = {
    "stream-member": "Serf repeats updates of unchanged members; a test of its own ignores them",
    "slow-client": "only a log; see test_server.py",
}
EQUAL: Final = [name for name in VECTORS if name not in DIFFERENT and name not in ABSENT]

GUARDED: Final = [name for name in EQUAL if name.startswith("auth-") and name != "auth-without-key"]
"""Vectors of an agent with a token."""

ADDRESS: Final = b"127.0.0.1:21191"
PIECE: Final = b"\x82\xa7Com"
"""What `split-write` sent before its recorded bytes."""

SILENCE_S: Final = 0.15
"""Seconds to wait for an answer that must not arrive."""


@dataclass(frozen=True)
class Target:
    """The addresses of an agent. The port for gossip has five digits, as in the vectors."""

    rpc: tuple[str, int]
    bind: bytes


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with LoopbackAllocator() as loopback, Launcher(tmp_path_factory.mktemp("agents"), loopback) as launch:
        bind = loopback.endpoint("127.0.0.1")
        # A delayed event could arrive in the next connection.
        started: Agent = launch.serfmp("rpc1", tags={"role": "web"}, bind=bind, extra=["-disable-coalescing"])
        yield Target((started.options.rpc.host, started.options.rpc.port), str(bind).encode())


def normal(value: Any) -> Any:
    """Remove values that differ in every run, such as times, ports and names."""
    if isinstance(value, list):
        return [normal(item) for item in value]
    if not isinstance(value, dict):
        return value
    if set(value) >= {"agent", "runtime", "serf"}:
        value["agent"].pop("version", None)  # only serfmp has these
        value["serf"].pop("doubt_kind", None)
        return {section: sorted(value[section]) for section in ("agent", "runtime", "serf")}
    volatile = {"LTime": int, "Port": int, "Tags": dict}
    found = {key: normal(item) for key, item in value.items()}
    for key, kind in volatile.items():
        if key in found:
            assert isinstance(found[key], kind), found
            found[key] = kind.__name__
    if "Addr" in found:
        found["Name"], found["Addr"] = "node", "address"
    return found


def plain(value: Any) -> Any:
    """Return a value with bytes as in the vectors, which have text where possible."""
    if isinstance(value, bytes):
        try:
            return value.decode("ascii")
        except UnicodeDecodeError:
            return {"hex": value.hex()}
    if isinstance(value, list):
        return [plain(item) for item in value]
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    return value


def play(vector: dict[str, Any], target: Target) -> list[tuple[Any, Any]]:
    """Return the recorded and the received values of each step."""
    outcome = []
    with socket.create_connection(target.rpc) as sock:
        unpacker = msgpack.Unpacker(unicode_errors="surrogateescape", strict_map_key=False)
        for step in vector["steps"]:
            if step.get("note") == "unsolicited data":
                continue
            data = bytes.fromhex(step.get("send_hex", "")).replace(ADDRESS, target.bind)
            if vector["name"] == "split-write":
                sock.sendall(PIECE)
            if data:
                sock.sendall(data)
            elif "server_closed" in step:
                sock.shutdown(socket.SHUT_WR)
            expected, closes = step["recv"], "server_closed" in step
            came, closed = receive(sock, unpacker, len(expected), closes=closes)
            outcome.append(((in_any_order(expected), closes), (in_any_order(came), closed)))
            if closed:
                break
    return outcome


def in_any_order(values: list[Any]) -> list[str]:
    """Return the values sorted, because records may arrive before or after an answer."""
    return sorted(json.dumps(normal(plain(value)), sort_keys=True) for value in values)


def receive(sock: socket.socket, unpacker: Any, count: int, *, closes: bool) -> tuple[list[Any], bool]:
    values: list[Any] = []
    sock.settimeout(10 if count or closes else SILENCE_S)
    while len(values) < count or closes or not count:
        try:
            data = sock.recv(65536)
        except TimeoutError:
            return values, False
        except ConnectionResetError:
            data = b""
        if not data:
            return values, True
        unpacker.feed(data)
        values += list(unpacker)
    return values, False


ANSWERED: Final = ["query", "query-interleaved", "tags", "keys-unencrypted", "get-coordinate"]
"""Vectors of an agent with a tag and a handler that answers, or that change the agent."""


# A handler must answer within the recorded timeout of the query, which is less than a second.
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.quiet] * ("query" in name)) for name in ANSWERED]
)
def test_queries_and_changes_have_the_recorded_answers(launch: Launcher, name: str) -> None:
    answering = launch.serfmp("rpc1", tags={"k": "v"}, handlers=["query:load=echo answer"])
    target = Target((answering.options.rpc.host, answering.options.rpc.port), str(answering.bind).encode())
    for recorded, came in play(VECTORS[name], target):
        assert came == recorded


def test_changes_of_keys_have_the_recorded_answers(launch: Launcher, tmp_path: Path) -> None:
    # Without a keyring file, lists have the further field `Unstored`.
    (tmp_path / "keyring.json").write_text('["HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="]')
    sealed = launch.serfmp("rpc4", extra=[f"-keyring-file={tmp_path}/keyring.json"])
    target = Target((sealed.options.rpc.host, sealed.options.rpc.port), str(sealed.bind).encode())
    for recorded, came in play(VECTORS["keys-encrypted"], target):
        assert came == recorded


@pytest.mark.parametrize(
    "name", [name for name in EQUAL if name not in {*GUARDED, *ANSWERED, "leave", "keys-encrypted", "monitor"}]
)
def test_connections_have_the_recorded_answers(agent: Target, name: str) -> None:
    for recorded, came in play(VECTORS[name], agent):
        assert came == recorded


@pytest.mark.parametrize("name", GUARDED)
def test_connections_with_a_token_have_the_recorded_answers(name: str) -> None:
    with RpcStage(member("rpc1"), auth="sekrit") as stage:
        for recorded, came in play(VECTORS[name], Target(stage.address, ADDRESS)):
            assert came == recorded


def about(node: str, values: list[Any]) -> list[tuple[str, list[dict[str, Any]]]]:
    """Kinds of the records, each with its members of this name; without what does not concern it."""
    events = [(value["Event"], value["Members"]) for value in map(plain, values) if "Event" in value]
    found = [(kind, [row for row in rows if row["Name"] == node]) for kind, rows in events]
    for _, rows in found:
        for row in rows:
            row.pop("Port")
            row.pop("Addr")
    return [(kind, rows) for kind, rows in found if rows]


def test_a_stream_has_the_recorded_member_events(launch: Launcher) -> None:
    """Serf repeats updates of a member with every later event, so only events about the peer are compared."""
    one = launch.serfmp("rpc1", tags={"k": "v"})
    steps = {step.get("note", number): step for number, step in enumerate(VECTORS["stream-member"]["steps"])}
    peer: list[Agent] = []
    actions: dict[Any, Callable[[], Any]] = {
        "join of a peer": lambda: peer.append(launch.serfmp("rpc2", tags={"role": "db"}, join=[one])),
        "peer tags changed": lambda: peer[0].client().call("tags", {"Tags": {"z": "1"}, "DeleteTags": []}),
        "peer killed": lambda: peer[0].kill(),  # noqa: PLW0108  it is not there yet
        "force-leave of the failed peer": lambda: one.client().call("force-leave", {"Node": "rpc2", "Prune": False}),
    }
    with socket.create_connection((one.options.rpc.host, one.options.rpc.port)) as sock:
        unpacker = msgpack.Unpacker(unicode_errors="surrogateescape", strict_map_key=False)
        for note, step in steps.items():
            sock.sendall(bytes.fromhex(step.get("send_hex", "")))
            if note in actions:
                actions[note]()
            expected = about("rpc2", step["recv"])
            came: list[Any] = []

            def complete(came: list[Any] = came, count: int = len(expected), answers: int = len(step["recv"])) -> bool:
                sock.settimeout(0.05)
                with contextlib.suppress(TimeoutError):
                    unpacker.feed(sock.recv(65536))
                    came += list(unpacker)
                return len(about("rpc2", came)) >= count and bool(came or not answers)

            eventually(complete, 60, f"the records of {note!r}")
            assert about("rpc2", came) == expected, note


LOG_LINE: Final = re.compile(
    r"\d{4}/\d\d/\d\d \d\d:\d\d:\d\d \[(?P<level>[A-Z]+)\] (agent|agent\.ipc|serf|memberlist): .+", re.DOTALL
)


def log_lines(values: list[Any]) -> tuple[list[Any], list[str], set[int]]:
    """Answers, and the lines of the records among them, and the numbers that these came under."""
    answers: list[Any] = []
    lines: list[str] = []
    numbers: set[int] = set()
    before: Any = None
    for value in values:
        if "Log" in value:
            answers.pop()
            lines.append(value["Log"])
            numbers.add(before["Seq"])
        else:
            answers.append(value)
        before = value
    return answers, lines, numbers


def test_a_monitor_has_the_recorded_answers(launch: Launcher) -> None:
    """The recorded log is that of all connections before it: here two of them are played."""
    watched = launch.serfmp("rpc1")
    target = Target((watched.options.rpc.host, watched.options.rpc.port), ADDRESS)
    for name in ("handshake-required", "unsupported-command"):
        play(VECTORS[name], target)
    with socket.create_connection(target.rpc) as sock:
        unpacker = msgpack.Unpacker()
        for step in VECTORS["monitor"]["steps"]:
            expected, wanted, under = log_lines(step["recv"])
            sock.sendall(bytes.fromhex(step["send_hex"]))
            came: list[Any] = []

            def complete(wanted: list[str] = wanted, came: list[Any] = came) -> bool:
                sock.settimeout(0.01)
                with contextlib.suppress(TimeoutError):
                    unpacker.feed(sock.recv(65536))
                    came += list(unpacker)
                if wanted:
                    return bool(came) and "Log" in came[-1] and any("'bogus'" in line for line in log_lines(came)[1])
                return bool(came)

            eventually(complete, 60, f"the answer to {step['send']}")
            answers, lines, numbers = log_lines(came)
            assert (answers, numbers) == (expected, under)
            matches = [LOG_LINE.fullmatch(line) for line in lines]
            assert None not in matches
            recorded_levels = {match["level"] for line in wanted if (match := LOG_LINE.fullmatch(line))}
            assert {match["level"] for match in matches if match} <= recorded_levels
            if wanted:
                # Errors of earlier connections have the recorded texts.
                assert {line[20:] for line in lines} & {line[20:] for line in wanted}


def test_a_leave_has_the_recorded_answer_and_stops_the_agent(launch: Launcher) -> None:
    leaving = launch.serfmp("rpc1")
    target = Target((leaving.options.rpc.host, leaving.options.rpc.port), ADDRESS)
    for recorded, came in play(VECTORS["leave"], target):
        assert came == recorded
    assert leaving.wait_exit(60) == VECTORS["leave"]["agent_exit_code"]


@pytest.mark.parametrize("name", [name for name in DIFFERENT if not name.startswith("auth-")])
def test_listed_differences_exist(agent: Target, name: str) -> None:
    assert any(recorded != came for recorded, came in play(VECTORS[name], agent)), DIFFERENT[name]


def test_most_vectors_are_compared() -> None:
    assert len(EQUAL) == 52, f"{len(EQUAL)} of {len(VECTORS)} equal"
    assert DIFFERENT.keys() | ABSENT.keys() < VECTORS.keys()


IMPLEMENTED: Final = [
    exchange
    for exchange in DATA["cli_exchanges"][:-3]
    if exchange["argv"][1] in {"members", "join", "event", "force-leave", "tags", "info", "keys", "reachability"}
    and "-name=(" not in exchange["argv"]
]
"""Without those that other tests hold: tokens (the last three), a bad expression, monitor, leave, queries."""


@pytest.mark.parametrize("exchange", IMPLEMENTED, ids=lambda exchange: " ".join(exchange["argv"][1:]))
def test_requests_of_the_original_command_line_have_the_recorded_answers(
    agent: Target, exchange: dict[str, Any]
) -> None:
    steps: list[dict[str, Any]] = []
    for part in exchange["exchange"]:
        if part["from"] == "client" and "hex" in part:
            steps.append({"send_hex": part["hex"].replace(b"127.0.0.1:21197".hex(), ADDRESS.hex()), "recv": []})
        elif "decoded" in part:
            steps[-1]["recv"] += json.loads(json.dumps(part["decoded"]).replace('"cli1"', '"rpc1"'))
    # The filter of the second one names its own node and tag.
    if any(word.startswith("-name") for word in exchange["argv"]):
        steps[-1]["send_hex"] = steps[-1]["send_hex"].replace(b"c.*".hex(), b"r.*".hex())
    for recorded, came in play({"name": "", "steps": steps}, agent):
        assert came == recorded
