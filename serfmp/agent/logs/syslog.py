"""Writes log lines to syslog. As in Serf, the tag is `serf`, and INFO maps to NOTICE.

`SyslogConnection` may block, so only the logger process uses it. Messages are datagrams, or parts of a stream if the
daemon has a stream socket. In a stream, a line feed ends the message, so embedded line feeds are written as `#012`. On
macOS the C library writes the lines, unless the configuration names a socket.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from serfmp.config.settings import SYSLOG_FACILITIES
from serfmp.errors import UserError
from serfmp.system.output import NEEDS_SYSLOG_CALL, call_syslog
from serfmp.system.sockets import unix_socket

if TYPE_CHECKING:
    from serfmp.process.frames import LogLine

SOCKETS: Final = ("/dev/log", "/var/run/syslog", "/var/run/log")
"""The usual paths of the syslog daemon's socket."""

IDENTITY: Final = "serf"

_SEVERITIES: Final[Mapping[str, int]] = {"TRACE": 7, "DEBUG": 6, "INFO": 5, "WARN": 4, "ERR": 3, "CRIT": 2}
_NOTICE: Final = 5


def find_daemon(path: str) -> str:
    """Return the socket path of a running syslog daemon. Try `path`, or each of `SOCKETS` if `path` is empty.

    Raise `UserError` with Serf's wording if there is none. Return "" if the system needs no socket.
    """
    if NEEDS_SYSLOG_CALL and not path:
        return ""
    for candidate in (path,) if path else SOCKETS:
        with contextlib.suppress(OSError):
            _connect(candidate).close()
            return candidate
    where = f" on '{path}'" if path else ""
    raise UserError(f"Syslog setup failed: Unix syslog delivery error{where}")


class SyslogConnection:
    """A connection to the daemon. If `path` is empty, the usual sockets are tried."""

    def __init__(self, path: str, facility: str) -> None:
        self._path = path
        self._facility = SYSLOG_FACILITIES[facility]
        self._socket: socket.socket | None = None
        self._pid = os.getppid()
        """The pid shown in syslog messages. The supervisor's pid is used to represent the whole agent."""

    def write(self, lines: Iterable[LogLine]) -> None:
        """Send lines to syslog. Raise OSError if the daemon is not running."""
        for line in lines:
            if NEEDS_SYSLOG_CALL and not self._path:
                call_syslog(IDENTITY, self._priority(line), f"{line.component}: {line.text}")
                continue
            if self._socket is not None:
                try:
                    self._send(self._socket, line)
                except OSError:  # the daemon was restarted
                    self.close()
                else:
                    continue
            self._socket = self._open()
            self._send(self._socket, line)

    def close(self) -> None:
        """Close the connection. `write` opens it again."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _open(self) -> socket.socket:
        try:
            return _connect(self._path or find_daemon(""))
        except UserError:
            raise FileNotFoundError(errno.ENOENT, "no syslog daemon is running") from None

    def _priority(self, line: LogLine) -> int:
        return self._facility * 8 + _SEVERITIES.get(line.level, _NOTICE)

    def _send(self, sock: socket.socket, line: LogLine) -> None:
        moment = time.localtime(line.at)
        stamp = f"{time.strftime('%b', moment)} {moment.tm_mday:2} {time.strftime('%H:%M:%S', moment)}"
        text = f"<{self._priority(line)}>{stamp} {IDENTITY}[{self._pid}]: {line.component}: {line.text}"
        data = text.encode(errors="surrogateescape")
        if sock.type == socket.SOCK_STREAM:
            data = data.replace(b"\n", b"#012")
        sock.sendall(data + b"\n")


def _connect(path: str) -> socket.socket:
    """Connect to the unix socket at `path`, whether datagram or stream. Raise OSError on failure."""
    try:
        return _connect_as(socket.SOCK_DGRAM, path)
    except OSError as error:
        if error.errno != errno.EPROTOTYPE:
            raise
    return _connect_as(socket.SOCK_STREAM, path)


def _connect_as(kind: socket.SocketKind, path: str) -> socket.socket:
    connection = unix_socket(kind)
    try:
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    return connection
