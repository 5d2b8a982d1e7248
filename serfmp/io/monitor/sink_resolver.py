"""Follows the address of a statsd or statsite server that is given by name.

Metrics must not keep an agent from starting, and servers move. So a thread resolves the name periodically. While the
name does not resolve, the last address stays in use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from serfmp.config.addresses import resolve_all
from serfmp.process.background import BackgroundThread
from serfmp.process.loop import Loop

RETRY_PERIOD: Final = 5.0
"""Seconds between a failed lookup and the next one, as in Serf."""

REFRESH_PERIOD: Final = 15.0
"""Seconds between a successful lookup and the next one."""


class SinkResolver:
    """Resolves `host` periodically. Calls `on_change(address)` initially, and when the address in use disappears.

    `server` is "statsd" or "statsite", for log messages.
    """

    def __init__(
        self, loop: Loop, server: str, host: str, on_change: Callable[[str], None], log: Callable[[str, str], None]
    ) -> None:
        self._loop = loop
        self._server = server
        self._host = host
        self._on_change = on_change
        self._log = log
        self._address = ""
        self._is_failing = False
        self._thread = BackgroundThread(loop, f"{server} resolver")
        self._resolve()

    def _resolve(self) -> None:
        self._thread.submit(lambda: resolve_all(self._host), self._on_resolved)

    def _on_resolved(self, addresses: list[str] | None, error: str) -> None:
        self._loop.call_later(REFRESH_PERIOD if addresses else RETRY_PERIOD, self._resolve)
        if not addresses:
            if not self._is_failing:
                effect = f"still sending to {self._address}" if self._address else "not sending metrics"
                self._log(
                    "WARN",
                    f"Failed to resolve {self._server}_addr: {error}; {effect}, retrying every {RETRY_PERIOD:g} s",
                )
            self._is_failing = True
            return
        # Name servers rotate the addresses of a name. A server that aggregates needs all metrics of an agent.
        address = self._address if self._address in addresses else addresses[0]
        if self._is_failing or self._address not in {"", address}:
            self._log("INFO", f"Sending metrics to {self._server} server {self._host} at {address}")
        self._is_failing = False
        if address != self._address:
            self._address = address
            self._on_change(address)
