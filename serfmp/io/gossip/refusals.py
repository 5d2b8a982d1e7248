"""Enforces `allowed_networks` for gossip traffic, and logs rejected packets and connections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Annotated, Final

from serfmp.bound import Bound
from serfmp.errors import UserError
from serfmp.process.log import LimitedLog
from serfmp.wire.address import from_text, join_host_port
from serfmp.wire.errors import WireError
from serfmp.wire.networks import Networks

SETTING_PERIOD: Final = 60.0
"""Minimum seconds between log lines about a peer whose key or label does not match."""

PERIOD: Final = 1.0
"""Minimum seconds between log lines about undecodable packets.

Key and label mismatches are logged less often (see `SETTING_PERIOD`).
"""

CACHED_SOURCES: Final[Annotated[int, Bound("the least recently used is forgotten", memory="it * 256")]] = 4096
"""Maximum number of addresses whose result for `allowed_networks` is cached.

Spoofed addresses can flush the cache, but a miss costs only a few microseconds.
"""


class RefusalLog(LimitedLog):
    """A rate-limited log that reports each misconfigured peer separately."""

    def refuse(self, error: WireError, peer: str, text: str) -> None:
        """Log that a packet or stream from `peer` could not be decoded."""
        if error.setting:  # the errors continue until it is changed
            self.write(f"{error.setting} {peer}", "ERR", text, period=SETTING_PERIOD)
        else:
            self.write("refused", "ERR", text, period=PERIOD)


class AllowedSources:
    """The addresses with which this agent exchanges gossip."""

    def __init__(self, allowed_networks: Sequence[str], log: LimitedLog, counters: Counter[str]) -> None:
        self._networks = Networks(allowed_networks)
        self._log = log
        self._counters = counters
        self.contain: Callable[[str], bool] = lambda _host: True
        """Returns whether gossip may be exchanged with this address."""
        if allowed_networks:
            self.contain = lru_cache(CACHED_SOURCES)(self._find)

    def refuse(self, transport: str, host: str, port: int) -> None:
        """Count and log a packet (`udp`) or connection (`tcp`) that is refused because of its source."""
        self._counters[f"serfmp.{transport}.refused_source"] += 1
        subject = "packet" if transport == "udp" else "connection"
        text = f"Rejected a {subject} from={join_host_port(host, port)}: outside allowed_networks"
        self._log.write("refused source", "WARN", text)

    def _find(self, host: str) -> bool:
        try:
            return from_text(host.partition("%")[0]) in self._networks
        except UserError:
            return False
