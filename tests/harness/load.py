"""Steady load for an agent: any action at a fixed rate, and user events whose arrival can be checked."""

import contextlib
import itertools
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Self

from tests.harness.agents import Agent
from tests.harness.rpc import ConnectionLost, RpcClient, RpcError

FAILURES: Final = (OSError, ConnectionLost, RpcError)
"""The errors of a request to an agent."""

HANDLED: Final = "handled"
"""Name of the events for handlers. All others are named `load`."""


class Repeater:
    """Calls a function `rate` times a second in a thread, while the context lasts.

    Calls are due at fixed times, and overdue ones are made at once. An exception ends the calls, and is raised at the
    end of the context.
    """

    def __init__(self, rate: float, action: Callable[[], object]) -> None:
        self._stop = threading.Event()
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, args=(rate, action), daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        if self._error is not None:
            raise self._error

    def _run(self, rate: float, action: Callable[[], object]) -> None:
        began = time.monotonic()
        try:
            for number in itertools.count():
                if self._stop.wait(max(0.0, began + number / rate - time.monotonic())):
                    return
                action()
        except Exception as error:  # noqa: BLE001  raised by __exit__
            self._error = error


@dataclass(slots=True)
class Sent:
    """An event, and the monotonic time of its request. If the request failed, the event may arrive or not."""

    payload: bytes
    name: str
    at: float
    error: str = ""


class EventLoad(contextlib.ExitStack):
    """Sends user events through agents at so many a second, while the context lasts.

    Each payload is unique. Requests do not wait for each other's answers, so a slow agent gets the same load. The
    errors in `sent` are complete after the context. One in `handled_every` events is named `HANDLED`.
    """

    def __init__(self, rates: Mapping[Agent, float], handled_every: int = 20) -> None:
        super().__init__()
        self.sent: list[Sent] = []
        self._id = secrets.token_hex(3)
        self._rates = rates
        self._handled_every = handled_every
        self._requests: list[tuple[Sent, RpcClient, int]] = []

    def __enter__(self) -> Self:
        self.callback(self._read_answers)
        for agent, rate in self._rates.items():
            self.enter_context(Repeater(rate, self._make_sender(agent)))
        return self

    def find_lost(self, payloads: Iterable[bytes], name: str = "") -> list[Sent]:
        """Return the accepted events that are not among the payloads; with `name`, only those of that name."""
        arrived = set(payloads)
        return [s for s in self.sent if name in {"", s.name} and not s.error and s.payload not in arrived]

    def _make_sender(self, agent: Agent) -> Callable[[], None]:
        numbers, client = itertools.count(1), agent.connect()

        def send() -> None:
            nonlocal client
            number = next(numbers)
            name = "load" if number % self._handled_every else HANDLED
            sent = Sent(f"{agent.node}-{self._id}-{number}".encode(), name, time.monotonic())
            self.sent.append(sent)
            try:
                if not client.is_connected:
                    client = agent.connect()
                body = {"Name": name, "Payload": sent.payload, "Coalesce": False}
                self._requests.append((sent, client, client.send("event", body)))
            except FAILURES as error:
                sent.error = repr(error)

        return send

    def _read_answers(self) -> None:
        for sent, client, sequence in self._requests:
            try:
                client.wait(sequence)
            except FAILURES as error:
                sent.error = repr(error)


def find_repeated(payloads: Iterable[bytes]) -> list[bytes]:
    """Return the payloads that occur more than once."""
    return [payload for payload, count in Counter(payloads).items() if count > 1]


def time_request(request: Callable[[], object]) -> float:
    """Return the seconds until an agent answers a request; infinity if the request fails."""
    began = time.monotonic()
    try:
        request()
    except FAILURES:
        return float("inf")
    return time.monotonic() - began
