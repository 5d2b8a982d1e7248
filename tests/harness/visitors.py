"""A client that requests a page through several balancers at a steady rate, and records each result."""

import asyncio
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass

INTERVAL_S = 1 / 15
"""Seconds between two requests to each balancer. A request does not wait for the one before it."""

TIMEOUT_S = 5.0
"""Seconds after which a request has failed."""

REQUEST = b"GET / HTTP/1.0\r\nHost: web.example.com\r\n\r\n"


@dataclass(slots=True)
class Request:
    """A request, with times of the monotonic clock. When it has ended, it has either a page or an error."""

    balancer: str
    began: float
    ended: float | None = None
    page: str = ""
    error: str = ""


@contextmanager
def sending(address: str, ports: Mapping[str, int]) -> Iterator[list[Request]]:
    """Send requests inside the block, and provide their growing list. `ports` has the port of each balancer."""
    requests: list[Request] = []
    stop = threading.Event()

    async def send_all() -> None:
        async with asyncio.TaskGroup() as tasks:
            while not stop.is_set():
                for balancer in ports:
                    requests.append(Request(balancer, time.monotonic()))
                    tasks.create_task(_send(address, ports[balancer], requests[-1]))
                await asyncio.sleep(INTERVAL_S)

    client = threading.Thread(target=asyncio.run, args=[send_all()])
    client.start()
    try:
        yield requests
    finally:
        stop.set()
        client.join()


async def _send(address: str, port: int, request: Request) -> None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address, port)
            with closing(writer):
                writer.write(REQUEST)
                response = (await reader.read()).decode(errors="replace")
    except OSError as error:
        request.error = repr(error)
    else:
        head, _, body = response.partition("\r\n\r\n")
        if head.split()[1:2] == ["200"] and body.strip():
            request.page = body.strip()
        else:
            request.error = head.partition("\r\n")[0] or "no response"
    request.ended = time.monotonic()
