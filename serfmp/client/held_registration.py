"""Implements `Client.register`: a service instance that lasts until its `with` block or its process exits.

Programs can divide tasks among a service's instances with `ServiceWatch.owner`. If several processes register the same
instance ID, only the one with the oldest connection gets tasks, so that no work is duplicated. The others poll the
agent until their turn comes.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from typing import Any, Final, Self

from serfmp.client import calls
from serfmp.client.calls import Call
from serfmp.client.errors import AgentError, ClientError, ErrorKind
from serfmp.client.forks import FORKS
from serfmp.client.link import AWAY, Connect, Link, LinkClient
from serfmp.client.protocol import CommandCall
from serfmp.model import rpc_commands as rpc

TURN_POLL_S: Final = 0.5
"""Seconds between polls while a process waits to take over a service instance that another process registered first."""


class RegistrationLink(Link):
    """A background connection that holds a registration, and registers again after each reconnect."""

    def __init__(self, connect: Connect, name: str, keys: Mapping[str, Any]) -> None:
        self._service = {"name": name, **copy.deepcopy(keys)}  # they are sent again after each restart
        # Processes on other ports or addresses are other instances, and must not replace each other.
        parts = [name, keys.get("address"), keys.get("port")]
        self.id: str = keys.get("id") or ":".join(str(part) for part in parts if part)
        super().__init__(connect, f"registration of {self.id}")
        self._key = "", "", ""
        self._is_first = self._has_warned = False
        self._heartbeats = connect(True)
        """A separate client for sending heartbeats, because the background thread blocks on the main connection."""

    def begin(self, client: LinkClient) -> None:
        """Register the service instance, and wait until the agent has announced it to the cluster."""
        body = rpc.Register(Service={**self._service, "id": self.id}, Held=True)
        request: Call[rpc.Registered] = CommandCall("register", body)
        self._key = self._service["name"].lower(), client.do(request)["Node"], self.id
        self.receive(client)
        client.do(calls.await_announcement())

    def receive(self, client: LinkClient) -> None:
        """Ask the agent whether this process now owns the instance; once it does, only keep the connection up.

        If several processes register the same instance, the one with the oldest connection owns it.
        """
        if self._is_first:
            client.restore_connection()
            return
        request: Call[rpc.Registrations] = CommandCall("registrations")
        self._is_first = not client.do(request)["IsLaterHolder"]
        self.poll_s = None if self._is_first else TURN_POLL_S

    def on_loss(self) -> None:
        """Give up ownership of the service instance, since another process with the same ID may take over."""
        self._is_first = False

    @property
    def key(self) -> tuple[str, str, str]:
        """The instance's service, node and ID. Implements `Registration.key`."""
        FORKS.check()
        if self._is_first and not (self.is_closed or self.is_inherited):
            return self._key
        if (self.poll_s or self.is_inherited) and not self._has_warned:
            self._has_warned = True
            text = (
                "Instance %s is registered by another process, so this one owns no keys; to share the keys, give "
                "each process its own id"
            )
            logging.getLogger("serfmp.client").warning(text, self.id)
        return self._key[0], self._key[1], ""

    def finish(self, client: LinkClient) -> None:
        """Deregister the service instance, and wait until the agent has announced its removal."""
        client.do(calls.deregister_service(self.id))
        client.do(calls.await_announcement())

    def close(self) -> None:
        """End the registration, unless it belongs to a parent process."""
        super().close()
        self._heartbeats.close()

    def heartbeat(self, state: str, output: str, check: str) -> bool:
        """Update the instance's TTL check. Implements `Registration.heartbeat`."""
        if self.is_closed:
            return False
        try:
            self._heartbeats.do(calls.heartbeat(check or self.id, state, output))
        except AWAY as error:
            if isinstance(error.__cause__, AgentError):  # such as a refused token
                raise error.__cause__ from None
            return False
        except AgentError as error:
            if check or error.kind is not ErrorKind.UNKNOWN_CHECK:
                raise
            return False  # the agent has lost the instance, and the thread is about to register it again
        return True


class BaseRegistration:
    """Base class of `Registration` and `AsyncRegistration`."""

    def __init__(self, link: RegistrationLink) -> None:
        self._link = link

    @property
    def id(self) -> str:
        """The ID of the instance."""
        return self._link.id

    @property
    def key(self) -> tuple[str, str, str]:
        """The instance's `(service, node, ID)`.

        When sharding work with a `ServiceWatch`, a job is yours if `watch.owner(job).key` equals this key. To prevent
        duplicate work, the ID is empty while disconnected, or while another process holds an earlier registration of
        this instance.
        """
        return self._link.key

    @property
    def error(self) -> ClientError | None:
        """Why the instance could not be registered again after the loss of the connection; None if all is well."""
        return self._link.error


class Registration(BaseRegistration):
    """A registered instance, and a context manager that removes it. Any thread can use it."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def heartbeat(self, state: str = "passing", output: str = "", *, check: str = "") -> bool:
        """Set the instance's TTL check to `passing`, `warning` or `critical`, and return True.

        `check` is the check's ID, if there are several. Return False if the agent is unreachable or has lost the
        instance, or the registration is closed. Raise `AgentError` if the agent rejects the heartbeat.
        """
        return self._link.heartbeat(state, output, check)

    def close(self) -> None:
        """Deregister the instance, and wait up to 5 s for the change to be broadcast.

        Forked children cannot deregister it.
        """
        self._link.close()
