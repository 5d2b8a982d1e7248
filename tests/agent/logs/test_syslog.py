"""Log lines reach the syslog daemon, over datagrams and over a stream."""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from serfmp.agent.logs.syslog import SyslogConnection, find_daemon
from serfmp.errors import UserError
from serfmp.process.frames import LogLine
from tests.harness import Launcher, eventually

DEADLINE_S = 60.0


class Daemon:
    """A syslog daemon that records lines."""

    def __init__(self, path: Path, kind: socket.SocketKind) -> None:
        self.path = path
        self.kind = kind
        self._socket = socket.socket(socket.AF_UNIX, kind)
        self._socket.bind(str(path))
        if kind == socket.SOCK_STREAM:
            self._socket.listen()
        self._socket.setblocking(False)
        self._connections: list[socket.socket] = []
        self._received = b""

    def lines(self) -> list[str]:
        """Return all lines received so far."""
        with contextlib.suppress(BlockingIOError):
            while self.kind == socket.SOCK_STREAM:
                connection = self._socket.accept()[0]
                connection.setblocking(False)
                self._connections.append(connection)
        for receiver in self._connections or [self._socket]:
            with contextlib.suppress(OSError):
                while data := receiver.recv(1 << 16):
                    self._received += data
        return self._received.decode().splitlines()

    def close(self) -> None:
        for connection in (*self._connections, self._socket):
            connection.close()
        self.path.unlink(missing_ok=True)


@pytest.fixture(params=[socket.SOCK_DGRAM, socket.SOCK_STREAM], ids=["datagrams", "stream"])
def daemon(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    started = Daemon(tmp_path_factory.mktemp("s") / "log", request.param)
    yield started
    started.close()


def log_line(text: str, level: str = "INFO") -> LogLine:
    return LogLine(1, 1_700_000_000.0, level, "serf", text)


def test_a_missing_daemon_is_an_error(tmp_path: Path, daemon: Daemon) -> None:
    assert find_daemon(str(daemon.path)) == str(daemon.path)
    with pytest.raises(UserError, match=r"^Syslog setup failed: Unix syslog delivery error"):
        find_daemon(str(tmp_path / "missing"))


def test_lines_have_priority_time_identity_and_text(daemon: Daemon) -> None:
    severities = {"TRACE": 7, "DEBUG": 6, "INFO": 5, "WARN": 4, "ERR": 3}
    with contextlib.closing(SyslogConnection(str(daemon.path), "LOCAL3")) as connection:
        connection.write([log_line(f"a {level}", level) for level in severities])
    lines = [re.fullmatch(r"<(\d+)>Nov 1\d \d\d:13:20 serf\[\d+\]: serf: a (\w+)", line) for line in daemon.lines()]
    assert [(match[1], match[2]) for match in lines if match] == [
        (str(19 * 8 + severity), level) for level, severity in severities.items()
    ]


def test_lines_go_to_a_restarted_daemon(daemon: Daemon) -> None:
    connection = SyslogConnection(str(daemon.path), "LOCAL0")
    connection.write([log_line("one")])
    assert daemon.lines()[0].endswith(" one")
    daemon.close()
    with pytest.raises(OSError, match="No such file"):
        connection.write([log_line("lost")])
    restarted = Daemon(daemon.path, daemon.kind)
    connection.write([log_line("two")])
    assert restarted.lines()[0].endswith(" two")
    restarted.close()
    connection.close()


@pytest.mark.integration
def test_an_agent_writes_to_syslog_and_counts_what_a_missing_daemon_loses(
    launch: Launcher, daemon: Daemon, tmp_path: Path
) -> None:
    file = tmp_path / "agent.json"
    file.write_text(f'{{"enable_syslog": true, "syslog_facility": "daemon", "syslog_socket": "{daemon.path}"}}')
    agent = launch.serfmp("one", extra=[f"-config-file={file}"], log_level="INFO")
    agent.event("deploy")

    def is_written(text: str) -> bool:
        return any(line.endswith(f" serf[{agent.pid}]: agent: {text}") for line in daemon.lines())

    for text in ("Serf agent starting", "Received event: user-event: deploy"):
        eventually(lambda text=text: is_written(text), DEADLINE_S, text)  # type: ignore[misc]
    assert all(line.startswith(("<28>", "<29>")) for line in daemon.lines())
    daemon.close()

    def failure_is_logged() -> bool:
        agent.event("lost")
        return "Failed to write syslog: no such file or directory; dropping log lines until it recovers" in agent.log()

    eventually(failure_is_logged, DEADLINE_S, "the failure is logged", interval_s=0.2)
    restarted = Daemon(daemon.path, daemon.kind)
    agent.event("again")
    agent.wait_log("Logging to syslog resumed; ", DEADLINE_S)
    restarted.close()
