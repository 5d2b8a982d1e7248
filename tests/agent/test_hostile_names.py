"""Names, tags and payloads from the network cannot control a terminal, nor forge a line in any output of an agent."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import signal
import socket
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from serfmp.cli.main import main
from serfmp.client import Client
from serfmp.wire.messages import Alive, User, encode
from serfmp.wire.serf_messages import QueryMessage, UserEvent, encode_serf
from serfmp.wire.tags import encode_tags
from tests.harness import Launcher, LoopbackAllocator, eventually
from tests.harness.addresses import Endpoint
from tests.harness.commands import complete_in_bash

pytestmark = pytest.mark.integration

DEADLINE_S: Final = 60.0

FORGED: Final = "2001/01/01 00:00:00 [INFO] serf: EventMemberJoin: forged 10.6.6.6"
CONTROLS: Final = "\x1b]0;title\x07\x1b[2J\r\x0b\x85\x9b2J\u202e\u2028\u2066\udcff"
"""Sets a terminal's title, clears its screen, ends lines for some readers, reverses text, and is not UTF-8."""
MEMBER: Final = f"odd{CONTROLS}{FORGED}"
LINES: Final = f"odd{CONTROLS}\n{FORGED}\n    {FORGED}"
"""The gossip layer refuses member names with line feeds, but tags, events, payloads and clients can hold them."""
FORMULA: Final = '=HYPERLINK("http://x","y")'
RESPONSE: Final = f"{LINES}\nAck from 'forged'"
COMMAND: Final = "$(touch${IFS}ran)"

HIDDEN: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
FORGED_LINE: Final = re.compile(rf"^\s*{re.escape(FORGED)}", re.MULTILINE)

FORMATS: Final = ("text", "json", "jsonl", "csv", "table")
COMMANDS: Final = {
    **{f"members {form}": ["members", f"-format={form}"] for form in FORMATS},
    **{f"why {form}": ["why", f"-format={form}", MEMBER] for form in FORMATS},
    **{f"info {form}": ["info", f"-format={form}"] for form in FORMATS},
    **{f"handlers {form}": ["handlers", f"-format={form}"] for form in FORMATS},
    **{f"query {form}": ["query", f"-format={form}", "-timeout=20s", "echo", RESPONSE] for form in FORMATS},
    "members -detailed": ["members", "-detailed"],
    "handlers -verbose": ["handlers", "-verbose"],
    "reachability": ["reachability", "-verbose"],
    "rtt": ["rtt", MEMBER],
    "event": ["event", LINES],
    "query of an odd name": ["query", "-timeout=1s", LINES],
    "an unknown handler": ["handlers", LINES],
    "an unknown log level": ["monitor", f"-log-level={LINES}"],
    "an unknown address": ["join", LINES],
}
SCRIPT_OUTPUT: Final = {"handlers -verbose", "query text"}
"""These print the output of scripts with its lines."""


def hostile_packets(address: Endpoint) -> Iterator[bytes]:
    """Members that answer no probe, a user event and a query."""
    meta = encode_tags({"role": LINES, "=cmd": FORMULA})
    for name in (MEMBER, FORMULA, COMMAND):
        yield encode(Alive(1, name, socket.inet_aton(address.host), 9, meta, bytes((1, 5, 2, 2, 5, 5))))
    payload = LINES.encode(errors="surrogateescape")
    yield encode(User(encode_serf(UserEvent(5, LINES, payload, False))))
    yield encode(User(encode_serf(QueryMessage(5, 7, b"\x7f\0\0\1", 9, LINES, (), 0, 0, 10**9, LINES, payload))))


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


class Outputs:
    """An agent that has received the hostile packets, and all that it writes."""

    def __init__(self, launch: Launcher, directory: Path) -> None:
        self._directory = directory
        syslog = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        syslog.bind(str(directory / "syslog"))
        config = directory / "agent.json"
        config.write_text(json.dumps({"syslog_socket": str(directory / "syslog")}))
        self._members = directory / "members"
        self._agent = launch.serfmp(
            "one",
            handlers=[f"member-join=cat >> {self._members}", "user=cat; printenv SERF_USER_EVENT", "query=cat"],
            extra=[
                *("-syslog", f"-config-file={config}", f"-log-file={directory}/log"),
                f"-metrics-addr=unix:{directory}/metrics",
            ],
        )
        self.rpc = str(self._agent.options.rpc)
        self._attack()
        self.texts = {name: self._run(words) for name, words in COMMANDS.items()}
        self.texts["RPC monitor"] = self._monitor()
        self.texts["metrics"] = self._scrape()
        eventually(self._dump_metrics, DEADLINE_S, "the metrics of events are dumped", interval_s=0.5)
        self.texts["standard error"] = self._agent.errors()
        self.texts["standard output"] = self._agent.log()
        self.texts["log file"] = (directory / "log").read_text(errors="surrogateescape")
        self.texts["syslog"] = ""
        with syslog, contextlib.suppress(BlockingIOError):
            while True:
                self.texts["syslog"] += syslog.recv(1 << 18, socket.MSG_DONTWAIT).decode(errors="surrogateescape")

    def member_lines(self) -> list[str]:
        """Lines that a handler had on standard input, as the least careful reader splits them."""
        return self._members.read_bytes().decode(errors="surrogateescape").splitlines()

    def _attack(self) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            for packet in hostile_packets(self._agent.bind):
                stranger.sendto(packet, (self._agent.bind.host, self._agent.bind.port))
        with Client(self.rpc) as client:
            client.event(LINES, LINES.encode(errors="surrogateescape"))

            def count_failed() -> int:
                return sum(member.status == "failed" for member in client.members())

            eventually(lambda: count_failed() == 3, DEADLINE_S, "all hostile members have failed")
        eventually(lambda: self._members.exists() and len(self.member_lines()) >= 4, DEADLINE_S, "the handler ran")

    def _run(self, words: Sequence[str]) -> str:
        """Return what a command prints on standard output and standard error."""
        printed = (Terminal if "-format=text" in words else io.TextIOWrapper)(io.BytesIO())
        with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
            main([words[0], f"-rpc-addr={self.rpc}", *words[1:]])
        printed.flush()
        printed.seek(0)
        return printed.read()

    def _monitor(self) -> str:
        with Client(self.rpc) as client:
            monitor = client.monitor("DEBUG")
            first = monitor.next_line(DEADLINE_S) or ""
            return "\n".join([first, *iter(lambda: monitor.next_line(1.0) or "", "")])

    def _scrape(self) -> str:
        with socket.socket(socket.AF_UNIX) as scraper:
            scraper.settimeout(DEADLINE_S)
            scraper.connect(str(self._directory / "metrics"))
            scraper.sendall(b"GET /metrics HTTP/1.1\r\nHost: agent\r\n\r\n")
            answer = b"".join(iter(lambda: scraper.recv(65536), b""))
        return answer.partition(b"\r\n\r\n")[2].decode(errors="surrogateescape")

    def _dump_metrics(self) -> bool:
        os.kill(self._agent.pid, signal.SIGUSR1)
        return "serf-agent.serf.events.odd" in self._agent.errors()


@pytest.fixture(scope="module")
def outputs() -> Iterator[Outputs]:
    with (
        tempfile.TemporaryDirectory(prefix="s") as name,
        LoopbackAllocator() as loopback,
        Launcher(Path(name) / "agents", loopback) as launch,
    ):
        yield Outputs(launch, Path(name))


def test_no_output_has_control_characters_or_forged_lines(outputs: Outputs) -> None:
    for name in ("members text", "why text", "RPC monitor", "metrics", "standard output", "log file", "syslog"):
        assert "odd" in outputs.texts[name], f"{name} does not show the attack"
    found = {
        name: (HIDDEN.findall(text), [] if name in SCRIPT_OUTPUT else FORGED_LINE.findall(text))
        for name, text in outputs.texts.items()
    }
    assert {name: faults for name, faults in found.items() if any(faults)} == {}


def test_json_has_the_exact_names_and_tags(outputs: Outputs) -> None:
    members = {member["name"]: member for member in json.loads(outputs.texts["members json"])["members"]}
    assert members.keys() == {"one", MEMBER.replace("\udcff", "\ufffd"), FORMULA, COMMAND}
    assert members[FORMULA]["tags"] == {"role": LINES.replace("\udcff", "\ufffd"), "=cmd": FORMULA}


def test_a_response_cannot_forge_an_ack(outputs: Outputs) -> None:
    lines = outputs.texts["query text"].split("\n")
    assert "\t| Ack from 'forged'" in lines
    assert "Ack from 'forged'" not in lines


def test_a_member_cannot_forge_the_line_of_another_for_handlers(outputs: Outputs) -> None:
    assert {line.count("\t") for line in outputs.member_lines()} == {3}
    assert len(outputs.member_lines()) == 4


def test_bash_neither_runs_nor_offers_a_name_that_is_a_command(outputs: Outputs, tmp_path: Path) -> None:
    offered = complete_in_bash("serfmp why ''", {**os.environ, "SERF_RPC_ADDR": outputs.rpc}, tmp_path)
    assert (offered, list(tmp_path.iterdir())) == (["one"], [])
