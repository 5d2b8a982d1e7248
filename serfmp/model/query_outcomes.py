"""Status codes with which a node tells a query's sender what happened, such as "the handler failed".

Nodes send these codes only if the sender asks for them. A *report* is a code, optionally followed by a space and
human-readable details. Success needs no code, because the node sends an ordinary response.

Codes are part of the protocol, so their meanings must never change. `serfmp.client.query_outcomes` interprets them.
"""

from enum import StrEnum


class Code(StrEnum):
    """A query's status on a node. `HANDLER` and `CLIENT` are sent in acks; the other codes are final."""

    HANDLER = "handler"
    """The node's handlers for the query are queued or still running."""
    CLIENT = "client"
    """The node is waiting for a subscribed RPC client to respond."""
    FAILED = "failed"
    """A handler with a filter for this query's name failed. The details describe the failure."""
    NO_HANDLER = "no-handler"
    CATCH_ALL = "catch-all"
    """Only catch-all handlers ran, and they exited with 0."""
    CATCH_ALL_FAILED = "catch-all-failed"
    """Like `FAILED`, but only catch-all handlers matched the query."""
    LOST = "lost"
    """The node itself does not know how a handler ended."""
    TOO_LARGE = "too-large"
    """The handler succeeded, but its output exceeds the size limit for query responses."""
    UNDELIVERED = "undelivered"
    """The handler succeeded, but its output was too long for UDP and could not be sent over TCP."""


def encode_report(code: Code, details: bytes = b"") -> bytes:
    """Encode an outcome: its code, then a space and the details, if any."""
    return code.encode() + (b" " + details if details else b"")


def decode_report(payload: bytes) -> tuple[str, bytes]:
    """Return the code and the details of a report. A newer node may send a code that is not in `Code`."""
    code, _, details = payload.partition(b" ")
    return code.decode(errors="replace"), details
