"""Logs a daily warning while the RPC server's certificate is about to expire, and a daily error afterwards.

Without certificates, this module is not imported.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from serfmp.config.certificates import RENEW_DAYS, read_expiry
from serfmp.text.plurals import counted

if TYPE_CHECKING:
    from serfmp.process.child import Child

DAY: Final = 86400

POLL: Final = 3600.0
"""Maximum seconds between certificate expiry checks. One long timer would miss suspends and clock changes."""


class CertificateWatch:
    """Warns about the expiry of the current RPC certificate, until `stop` is called."""

    def __init__(self, child: Child) -> None:
        self._child = child
        self._expiry = read_expiry(child.config.rpc_tls_identity)
        self._logged_days = RENEW_DAYS
        self._timer = child.loop.call_later(0.0, self._check)

    def stop(self) -> None:
        """Stop the periodic certificate expiry checks."""
        self._timer.cancel()

    def _check(self) -> None:
        days, seconds = divmod(self._expiry.timestamp() - time.time(), DAY)
        self._timer = self._child.loop.call_later(min(POLL, seconds + 1), self._check)
        if days >= RENEW_DAYS or days == self._logged_days:
            return
        self._logged_days = int(days)
        date = f"{self._expiry:%Y-%m-%d %H:%M} UTC"
        if days < 0:
            level, state = "ERR", f"expired on {date}, so TLS clients cannot connect"
        else:
            level, state = "WARN", f"expires in {counted(int(days), 'day')}, on {date}"
        text = f"The RPC certificate (rpc_tls_cert) {state}: renew it, and reload the agent"
        self._child.log(level, "agent.ipc", text)
