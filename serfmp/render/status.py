"""Reports the problems of a renderer as the status of its systemd unit, where `serfmp doctor` finds them.

Any user can read a unit's status, so command output goes only to the log.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import suppress

from serfmp.client.watch import MemberWatch
from serfmp.system.sockets import HAS_UNIX_SOCKETS, unix_socket
from serfmp.system.unit import RENDERER_IS_WELL
from serfmp.text.escaping import visible
from serfmp.text.plurals import first_few


class UnitStatus:
    """Sends the renderer's status to systemd. Does nothing outside of a systemd unit."""

    def __init__(self, watch: MemberWatch) -> None:
        self._watch = watch
        path = os.environ.pop("NOTIFY_SOCKET", "") if HAS_UNIX_SOCKETS else ""  # reloads must not inherit it
        self._address = f"\0{path[1:]}" if path.startswith("@") else path
        self._sent = ""

    def update(self, failed: Sequence[str]) -> None:
        """Notify systemd if the status has changed. `failed` lists the files that could not be updated."""
        text = f"cannot update {first_few(failed, 5)}" if failed else RENDERER_IS_WELL
        if self._watch.error is not None:
            text = f"cannot reach its agent: {self._watch.error}"
        if self._address and text != self._sent:
            with suppress(OSError), unix_socket(socket.SOCK_DGRAM) as channel:
                channel.setblocking(False)
                channel.sendto(f"STATUS={visible(text)}".encode(), self._address)
                self._sent = text
