"""The result of `Client.register`: an instance that ends with its block, or with its process."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Mapping
from typing import Any, Self

from serfmp.client.blocking_client import Client
from serfmp.client.calls import Call, CommandCall
from serfmp.client.errors import AgentError, ClientError, ConnectError, ConnectionLostError, DeadlineError
from serfmp.client.link import CLOSE_LIMIT_S, Link
from serfmp.model.registry_requests import UNKNOWN_CHECK


class RegistrationLink(Link):
    """Holds a registration with each of its connections."""

    def __init__(self, connect: Callable[[], Client], name: str, keys: Mapping[str, Any]) -> None:
        self._service = {"name": name, **copy.deepcopy(keys)}  # they are sent again after each restart
        # Processes on other ports or addresses are other instances, and must not replace each other.
        parts = [name, keys.get("address"), keys.get("port")]
        self.id: str = keys.get("id") or ":".join(str(part) for part in parts if part)
        super().__init__(connect, f"registration of {self.id}")
        self.key = "", "", ""
        self._heartbeats: Client | None = None
        """A connection for the program's threads, because the link's thread waits for the other one."""
        self._lock = threading.Lock()

    def begin(self, client: Client) -> None:
        """Register the instance. Return when the agent has announced it."""
        request: Call[tuple[str, str]] = CommandCall("register", {**self._service, "id": self.id}, True)
        _id, node = client.do(request)
        self.key = self._service["name"].lower(), node, self.id
        client.await_announcement()

    def receive(self, client: Client) -> None:
        """Read the end of the connection. The agent sends nothing else."""
        never_sent: Call[None] = CommandCall("register")
        client.wait(never_sent, 0.0)

    def finish(self, client: Client) -> None:
        """Remove the instance. Return when the agent has announced that."""
        client.deregister_service(self.id)
        client.await_announcement()

    def close(self) -> None:
        """End the registration, unless it is that of a parent process."""
        super().close()
        if self._lock.acquire(timeout=CLOSE_LIMIT_S):
            self._close_heartbeats()
            self._lock.release()

    def disown(self) -> None:
        """Also leave the connection for heartbeats to the parent. Another thread may have held its lock."""
        super().disown()
        self._lock = threading.Lock()
        self._close_heartbeats()

    def heartbeat(self, state: str, output: str, check: str) -> bool:
        """See `Registration.heartbeat`."""
        with self._lock:
            if self.is_closed:
                return False
            # A connection that the agent has closed since the last heartbeat fails only when it is used.
            for _attempt in range(1 if self._heartbeats is None else 2):
                try:
                    self._heartbeats = self._heartbeats or self._connect()
                    self._heartbeats.heartbeat(check or self.id, state, output)
                except (ConnectError, ConnectionLostError, DeadlineError):
                    self._close_heartbeats()
                except AgentError as error:
                    if check or not str(error).startswith(UNKNOWN_CHECK):
                        raise
                    return False  # the agent has lost the instance, and the thread is about to register it again
                else:
                    return True
            return False

    def _close_heartbeats(self) -> None:
        if self._heartbeats is not None:
            self._heartbeats.close()
            self._heartbeats = None


class BaseRegistration:
    """What the registrations of both clients have in common."""

    def __init__(self, link: RegistrationLink) -> None:
        self._link = link

    @property
    def id(self) -> str:
        """The ID of the instance."""
        return self._link.id

    @property
    def key(self) -> tuple[str, str, str]:
        """The `Instance.key` of the instance, by which the program finds itself in a list."""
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
        """Like `Client.heartbeat`, but return False while the agent is away. `check`: the ID of one of several."""
        return self._link.heartbeat(state, output, check)

    def close(self) -> None:
        """Remove the instance, and return when the agent has announced that. In a forked child, it stays."""
        self._link.close()
