"""The exception for invalid data from a peer or client, and the categories of stream errors."""

from __future__ import annotations

from enum import IntEnum

from serfmp.errors import RemoteError


class WireError(RemoteError):
    """Received bytes that violate the protocol."""

    def __init__(self, text: str, setting: str = "") -> None:
        super().__init__(text)
        self.setting = setting
        """The setting that probably differs between the two agents: `encrypt`, `label`, or empty."""
        self.reply: bytes | None = None
        """The complete reply to send before the stream is closed, or None."""


class StreamFault(IntEnum):
    """The category of a stream error. It accompanies the error message, which uses Serf's wording."""

    OTHER = 0
    """Any other error, or no error."""
    NETWORK = 1
    """The connection was not made, or has broken."""
    REFUSED = 2
    """The peer's host has refused the connection with a reset, and not by ICMP as a firewall does."""
    CLOSED = 3
    """The peer closed the connection before sending its message."""
    LOST = 4
    """The gossip process exited."""
