"""The checks of a day: no request fails, everything is right after an operation, and exit codes are true.

Refusing is no way to pass. In a healthy cluster no agent is in doubt, handlers have the facts, and commands work.

An operation gets a `Day`, changes its world, and says when requests may fail. A failed check raises `AssertionError`.
"""

import json
import math
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException

import dns.exception

from tests.day.balancers import PORTS
from tests.day.hosts import DEADLINE_S, Host, WebHost
from tests.day.world import DNS, HTTP, World
from tests.harness import eventually
from tests.harness.discovery import ask_dns, http_get
from tests.harness.visitors import Request
from tests.harness.waiting import let_pass

RIGHT_AFTER_S = 10.0
"""Seconds after a change at which everything must be right."""

SAMPLE = 12
"""Requests that show which servers a balancer uses: three rounds over four servers, or one over ten."""


@dataclass(slots=True)
class Excuse:
    """A period of the monotonic clock in which requests may fail."""

    began: float
    ended: float = math.inf

    def covers(self, request: Request) -> bool:
        """Return whether a request that has ended was under way in this period."""
        return request.began <= self.ended and request.ended >= self.began


class Day:
    """A world under traffic, and the record of what was done to it."""

    def __init__(self, world: World, requests: list[Request], seed: int) -> None:
        self.world = world
        self.random = random.Random(seed)
        self.notes: list[tuple[float, str]] = []
        self._requests = requests
        self._excuses: list[Excuse] = []

    def note(self, text: str) -> None:
        """Add a line to the report of a failure."""
        self.notes.append((time.monotonic(), text))

    def pick_web(self) -> WebHost:
        """Return a web host that the seed chooses."""
        web = self.random.choice(self.world.webs)
        self.note(f"the host is {web.name}")
        return web

    def command(self, host: Host, *words: str, code: int = 0, says: str = "") -> str:
        """Run a command of serfmp, and return its output. It must exit with `code`, and print `says` on any stream."""
        self.note(f"{host.name}: serfmp {' '.join(words)}")
        result = host.command(*words)
        subject, printed = f"serfmp {words[0]} on {host.name}", result.stdout + result.stderr
        assert result.returncode == code, f"{subject} exits with {result.returncode}, not with {code}:\n{printed}"
        assert says in printed, f"{subject} does not say {says!r}:\n{printed}"
        return result.stdout

    @contextmanager
    def meanwhile(self, host: Host, *words: str, code: int = 0, says: str = "") -> Iterator[Future[str]]:
        """Run `command` during the block, and wait for its end after the block."""
        with ThreadPoolExecutor(1) as thread:
            output = thread.submit(self.command, host, *words, code=code, says=says)
            try:
                yield output
            except Exception as error:
                error.add_note(f"The command that ran meanwhile: {output.exception() or output.result()}")
                raise
            output.result()

    @contextmanager
    def requests_may_fail(self, then_s: float, since: float | None = None) -> Iterator[None]:
        """Excuse the requests inside the block or `since` an earlier time, and for `then_s` seconds after it."""
        excuse = Excuse(time.monotonic() if since is None else since)
        self._excuses.append(excuse)
        self.note("requests may fail")
        yield
        excuse.ended = time.monotonic() + then_s
        self.note(f"requests may fail for another {then_s:g} s")

    def list_failed_requests(self) -> list[Request]:
        """Return the requests that have failed without an excuse."""
        failed = [request for request in self._requests if request.ended and request.error]
        return [request for request in failed if not any(excuse.covers(request) for excuse in self._excuses)]

    def settle(self, within_s: float = RIGHT_AFTER_S) -> None:
        """Wait until everything is right. This is for the steps within an operation."""
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            if not any(self._find_differences()):
                break
            let_pass(min(0.5, deadline - time.monotonic()))
        else:
            self._assert_right(within_s)
        self.note("everything is right")

    def conclude(self) -> None:
        """Judge an operation that has just ended. The whole time passes, because harm may come late."""
        self.note("the operation has ended")
        let_pass(RIGHT_AFTER_S)
        self._assert_right(RIGHT_AFTER_S)
        self._assert_sure()
        self.command(self.world.balancer, "doctor")
        now = time.monotonic()
        eventually(lambda: all(one.ended for one in self._requests if one.began < now), DEADLINE_S, "requests end")
        assert not self.list_failed_requests(), "requests have failed while a healthy instance was reachable"

    def _assert_sure(self) -> None:
        """Fail if an agent of a healthy cluster would refuse an answer or a command."""
        for host in self.world.hosts:
            stats = json.loads(host.command("info", "-format=json").stdout)["serf"]
            doubt = stats.get("doubt") or stats.get("values_doubt")
            assert not doubt, f"{host.name} doubts a healthy cluster: {doubt}"
        with self.world.balancer.network.entered():
            code = ask_dns(DNS, "none.service.serf", "A", RIGHT_AFTER_S).rcode()
        assert code.name == "NXDOMAIN", f"an unknown name gets {code.name}"
        self.command(self.world.balancer, "rollout", "deploy", "-service=web", "-dry-run")

    def _assert_right(self, after_s: float) -> None:
        if differences := list(self._find_differences()):
            raise AssertionError("\n  ".join([f"{after_s:g} s after the last change:", *differences]))

    def _find_differences(self) -> Iterator[str]:
        """Yield a line for each view that is not the truth. The cheap views come first."""
        world, healthy, began = self.world, self.world.list_healthy(), time.monotonic()
        addresses, names = sorted(web.address for web in healthy), sorted(web.name for web in healthy)
        targets = sorted(f"{web.port} {web.name}.node.serf." for web in healthy)
        yield from _compare("DNS, A", partial(_resolve, world.balancer, "web.service.serf", "A"), addresses)
        yield from _compare("DNS, SRV", partial(_resolve, world.balancer, "_web._tcp.service.serf", "SRV"), targets)
        yield from _compare("HTTP", partial(_ask_http, world.balancer), names)
        yield from _compare("Consul's API", partial(ask_health, world.balancer), names)
        yield from _compare("the handler of web", world.balancer.read_told, names)
        members = {host.name: host.status for host in world.hosts}
        for host in world.hosts:
            if host.status == "alive":
                yield from _compare(f"members on {host.name}", partial(self._ask_members, host), members)
                yield from _compare(f"services on {host.name}", partial(_ask_services, host), names)
                if world.values:
                    yield from _compare(f"values on {host.name}", partial(_ask_values, host), world.values)
                    yield from _compare(f"applied values on {host.name}", host.read_applied, world.values)
        if healthy:
            pages = sorted(f"{web.name} {web.release}" for web in healthy)
            for balancer in PORTS:
                yield from _compare(balancer, partial(self._sample, balancer, began), pages)

    def _ask_members(self, host: Host) -> dict[str, str]:
        """Return the status of each member, without retired hosts that are gone: an agent need not know those."""
        members = json.loads(host.command("members", "-format=json").stdout)["members"]
        gone = {(host.name, status) for host in self.world.retired for status in ("left", "failed")}
        return dict(sorted({(member["name"], member["status"]) for member in members} - gone))

    def _sample(self, balancer: str, since: float) -> list[str]:
        """Return the different results of the first requests to a balancer since a time."""

        def take() -> list[Request]:
            sample = [one for one in self._requests if one.began >= since and one.balancer == balancer][:SAMPLE]
            return sample if len(sample) == SAMPLE and all(one.ended for one in sample) else []

        sample = eventually(take, DEADLINE_S, "the client sends requests", interval_s=0.1)
        return sorted({request.page or request.error for request in sample})


def _compare(view: str, ask: Callable[[], object], truth: object) -> Iterator[str]:
    try:
        seen = ask()
    except (OSError, ValueError, AssertionError, HTTPException, dns.exception.DNSException) as error:
        seen = repr(error)
    if seen != truth:
        yield f"{view}: {seen}; the truth is {truth}"


def _resolve(host: Host, name: str, kind: str) -> list[str]:
    """Return the addresses of A records, or port and target of SRV records."""
    with host.network.entered():
        response = ask_dns(DNS, name, kind, RIGHT_AFTER_S)
    assert response.rcode() == 0, response.rcode().name
    return sorted(" ".join(record.to_text().split()[-2:]) for records in response.answer for record in records)


def _ask_http(host: Host) -> list[str]:
    with host.network.entered():
        return sorted(row["node"] for row in http_get(HTTP, "/services/web?passing").json()["services"])


def ask_health(host: Host) -> list[str]:
    """Return the nodes with a passing instance, by Consul's API. Raise `AssertionError` for a status other than 200."""
    with host.network.entered():
        return sorted(row["Node"]["Node"] for row in http_get(HTTP, "/v1/health/service/web?passing").json())


def _ask_values(host: Host) -> dict[str, str]:
    rows = json.loads(host.command("value", "list", "-format=json", "app/").stdout)["values"]
    return {row["key"]: row["value"] for row in rows}


def _ask_services(host: Host) -> list[str]:
    rows = json.loads(host.command("services", "-format=json").stdout)["services"]
    return sorted(row["node"] for row in rows if row["state"] == "passing")
