"""Reports the problems of a renderer as the status of its systemd unit, where `serfmp doctor` finds them.

Any user can read a unit's status, so command output and errors, which may quote a value, go only to the log. The
exception is the message of a template's `fail()`.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress

from serfmp.client.watch import MemberWatch
from serfmp.config.template import REFUSED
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

    def update(self, failed: Mapping[str, str]) -> None:
        """Notify systemd if the status has changed. `failed` maps the outdated files to any `fail()` message."""
        text = f"cannot update {first_few(sorted(failed), 5)}" if failed else RENDERER_IS_WELL
        if refusals := sorted(set(filter(None, failed.values()))):
            # In parentheses, because health checks match the end of the status, and a message may quote a tag.
            text += f" ({REFUSED}{first_few(refusals, 3)})"
        if self._watch.error is not None:
            text = f"cannot reach its agent: {self._watch.error}"
        if self._address and text != self._sent:
            with suppress(OSError), unix_socket(socket.SOCK_DGRAM) as channel:
                channel.setblocking(False)
                channel.sendto(f"STATUS={visible(text)}".encode(), self._address)
                self._sent = text
