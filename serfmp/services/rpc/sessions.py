"""Keeps a service instance registered while the client connection that registered it (its *session*) is open.

Sessions need no heartbeats: the kernel closes the connection when a program dies, but not when it is merely busy. If
the rpc process or the agent restarts, registrations are kept for `LEASE` seconds so that their programs can reconnect.
That countdown pauses while this process is stalled, because no program can connect then.

Several sessions can register the same ID, as when an application's old and new processes overlap during a restart. The
newest session defines the instance, which stays registered until all sessions have closed.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.model.registration_requests import DeregisterRequest, RegisterRequest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from serfmp.io.rpc.client_connection import Connection
    from serfmp.model.definitions import Registration
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.loop import Loop

LEASE: Final = 15.0
"""Seconds to wait for a client to reconnect after an agent or RPC process restart. Allows for busy clients."""

REVIEW_PERIOD: Final = 2.0
"""Seconds between reconciliations of the registrations with the client connections that hold them."""


class Sessions:
    """Tracks *sessions*: client connections that keep a service instance registered while they are open."""

    def __init__(self, loop: Loop, detector: DetectorChannel, registered: Mapping[str, Registration]) -> None:
        self._detector = detector
        self._registered = registered
        self._sessions: dict[str, dict[Connection, Registration]] = {}
        """Maps each instance ID to the connections that registered it, newest last."""
        self._waited: dict[str, float] = {}
        """Seconds for which each disconnected registration has waited for its client to reconnect."""
        self._repairs = 0
        """Number of unanswered register and deregister requests sent by `_review`."""
        loop.call_every(REVIEW_PERIOD, self._review)

    def has_session(self, client: Connection, id: str) -> bool:
        """Return whether `client` is keeping the service instance `id` registered."""
        return client in self._sessions.get(id, {})

    def is_later(self, client: Connection) -> bool:
        """Return whether another open connection registered the same service instance before `client` did."""
        return any(client in sessions and client is not next(iter(sessions)) for sessions in self._sessions.values())

    def add(self, client: Connection, registration: Registration) -> Registration:
        """Make a registration last only while `client` is connected, and return a copy with its `lease` set.

        Raise `UserError` if this would be the connection's second instance, or a check sets `remove_after`.
        """
        id = registration.definition.id
        if client.on_close is not None and not self.has_session(client, id):
            raise UserError("a connection can hold only one instance; open another connection")
        if any(check.remove_after for check in registration.checks):
            raise UserError(
                "remove_after: not supported for an instance owned by a program, which is "
                "removed when that program exits"
            )
        sessions = self._sessions.setdefault(id, {})
        sessions.pop(client, None)
        self._waited.pop(id, None)
        sessions[client] = replace(registration, lease=LEASE)
        client.on_close = partial(self.release, client, id)
        return sessions[client]

    def remove(self, client: Connection, id: str) -> RegisterRequest | DeregisterRequest:
        """Detach a connection from an instance, and return the request to send to the detector.

        If other connections registered the same ID, the request restores the newest remaining definition.
        """
        client.on_close = None
        sessions = self._sessions[id]
        del sessions[client]
        if not sessions:
            del self._sessions[id]
        # A release does not remove a lasting registration that has replaced the one with sessions.
        is_replaced = id in self._registered and not self._registered[id].lease
        if is_replaced or not sessions:
            return DeregisterRequest(id, is_release=True)
        return RegisterRequest(self._latest(id))

    def release(self, client: Connection, id: str) -> None:
        """Drop a connection's registration of the instance `id`, if any, without waiting for confirmation."""
        if self.has_session(client, id):
            self._detector.ask(self.remove(client, id), _ignore_answer)

    def _latest(self, id: str) -> Registration:
        return next(reversed(self._sessions[id].values()))

    def _review(self) -> None:
        """Deregister instances whose clients did not reconnect, and restore any that connected clients have lost."""
        abandoned = [id for id, row in self._registered.items() if row.lease and id not in self._sessions]
        self._waited = {id: self._waited[id] + REVIEW_PERIOD if id in self._waited else 0.0 for id in abandoned}
        if self._repairs:  # otherwise they would pile up while the detector is restarted
            return
        for id in [id for id in abandoned if self._waited[id] >= LEASE]:
            self._repair(DeregisterRequest(id, is_release=True))
        # For example, a lasting registration has replaced the one with sessions, and was then deregistered.
        for id in self._sessions.keys() - self._registered.keys():
            self._repair(RegisterRequest(self._latest(id)))

    def _repair(self, request: RegisterRequest | DeregisterRequest) -> None:
        self._repairs += 1
        self._detector.ask(request, self._on_repaired)

    def _on_repaired(self, _value: None, _error: str) -> None:
        self._repairs -= 1


def _ignore_answer(_value: None, _error: str) -> None:
    """Ignore the detector's answer. After a failure, `Sessions._review` repairs the registration."""
