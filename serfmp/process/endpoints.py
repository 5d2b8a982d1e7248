"""Options of the ZeroMQ sockets between processes. `serfmp.system.bus` has their addresses.

No call blocks: if a message cannot be sent, sending fails immediately.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import zmq

from serfmp.system.children import exit_on_abort

MESSAGE_LIMIT: Final = 48 * 1024 * 1024
"""Maximum message size in bytes, enough for the largest full state sync (push/pull) plus headers."""

RECONNECT_MS: Final = 5
"""Milliseconds until the first attempt to reconnect."""

RECONNECT_LIMIT_MS: Final = 40
"""Maximum milliseconds between attempts to reconnect."""

PACKET_HWM: Final = 4096
"""Maximum number of messages that wait in a PUSH or PULL socket."""

CHANNEL_HWM: Final = 8192
"""Maximum number of messages that wait in a DEALER or ROUTER socket."""


def make_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return a ZeroMQ context with its two threads started. Exit with `EXIT_SHORTAGE` if they cannot be created.

    ZeroMQ calls `abort()` if it cannot create a thread, and the supervisor would mistake that for a bug. Checking the
    thread limit first would be racy, because other processes count toward the same limit.
    """
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=1)
    stderr = os.dup(2)
    try:
        with Path(os.devnull).open("wb") as null:
            os.dup2(null.fileno(), 2)
        with exit_on_abort():
            context.socket(zmq.PAIR).close()  # the first socket starts the threads
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
    return context


def make_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int, *, hwm: int) -> zmq.Socket[bytes]:
    """Return a socket for messages between processes."""
    socket = context.socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.SNDHWM, hwm)
    socket.setsockopt(zmq.RCVHWM, hwm)
    socket.setsockopt(zmq.MAXMSGSIZE, MESSAGE_LIMIT)
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_LIMIT_MS)
    if kind in {zmq.PUSH, zmq.DEALER}:
        # Without a connection, sending fails. Otherwise, messages would wait in the socket for a process that has died.
        socket.setsockopt(zmq.IMMEDIATE, 1)
    if kind == zmq.ROUTER:
        # Sending to a peer that has disconnected or does not read fails, instead of dropping the message silently.
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        # A restarted process has the identity of its predecessor, and replaces it.
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
    return socket
