"""Three web hosts with a shared database, and a balancer host, in a network of their own. Needs root.

A world belongs to the thread that opens it, which becomes its router. So several worlds can run side by side.
"""

import base64
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Self, TypeVar

from tests.day.hosts import Host, WebHost
from tests.harness import Endpoint
from tests.harness.routed_hosts import dropping, router

PROGRAMS = ("nginx", "ip", "iptables-restore")
"""The programs that a world needs."""

DNS, HTTP = Endpoint("127.0.0.1", 8600), Endpoint("127.0.0.1", 8500)
"""The addresses of the agent on the balancer host, as in the recipes of the manual."""

IMAGE_RELEASE = "v1"
"""The release that a new web host serves at first."""

H = TypeVar("H", bound=Host)


def at_once(action: Callable[[H], object], hosts: Iterable[H]) -> None:
    """Act on all these hosts at the same time, and wait for all."""
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(action, hosts))


class World:
    """The hosts, whose agents have not started yet. The first three web hosts are the seeds of all agents."""

    gossip_port = 7946
    balancer_type: type[Host] = Host
    web_type: type[WebHost] = WebHost

    def __init__(self, stack: ExitStack, checkout: Path) -> None:
        self._stack = stack
        # A short path, because that of a unix socket has at most 107 bytes.
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="day")))
        self.database = self.directory / "database"
        """The database works while this file exists."""
        self.database.touch()
        self.checkout = checkout
        self.key = base64.b64encode(os.urandom(32)).decode()
        self.release = IMAGE_RELEASE
        """The kept release, once there is one."""
        self.values: dict[str, str] = {}
        """The key-value store that each agent must have and apply."""
        self.webs: list[WebHost] = []
        self.twins: list[Host] = []
        """Further hosts without services, like the balancer's."""
        self.retired: list[Host] = []
        self.balancer = self.balancer_type(stack, "balancer", self.directory / "balancer", checkout)
        self.seeds = [self._create_web().address for _ in range(3)]
        for web in self.webs:
            web.install(self.seeds, self.key)
        self.balancer.install(self.seeds, self.key, dns_addr=str(DNS), http_addr=str(HTTP))

    @classmethod
    @contextmanager
    def open(cls, checkout: Path) -> Iterator[Self]:
        """Provide a world with the serfmp of a checkout. Its programs and files end with the block."""
        with router(), ExitStack() as stack:
            yield cls(stack, checkout)

    @property
    def hosts(self) -> list[Host]:
        """All hosts that are not retired."""
        return [*self.webs, *self.twins, self.balancer]

    def list_healthy(self) -> list[WebHost]:
        """Return the hosts that should get requests."""
        offered = [web for web in self.webs if web.status == "alive" and not web.is_drained]
        return [web for web in offered if web.is_serving and self.database.exists()]

    def _create_web(self) -> WebHost:
        number = len(self.webs) + len(self.retired) + 1
        name = f"web{number}" if number < 10 else f"web9-{number}"  # rollouts go by the order of names
        web = self.web_type(self._stack, name, self.directory / name, self.checkout)
        web.install_site(IMAGE_RELEASE, self.database)
        web.release = self.release  # by catching up
        web.start_server()
        self.webs.append(web)
        return web

    def add_web(self) -> WebHost:
        """Start a new web host, and install its agent."""
        web = self._create_web()
        web.install(self.seeds, self.key)
        return web

    def add_twin(self) -> Host:
        """Install the agent of a second balancer host."""
        name = f"twin{len(self.retired)}"
        twin = Host(self._stack, name, self.directory / name, self.checkout)
        twin.install(self.seeds, self.key, dns_addr=str(DNS), http_addr=str(HTTP))
        self.twins.append(twin)
        return twin

    def retire(self, host: Host) -> None:
        """Switch a host off for good."""
        host.lose()
        (self.twins if host in self.twins else self.webs).remove(host)
        self.retired.append(host)

    def without_gossip_between(self, some: Iterable[Host], others: Sequence[Host]) -> AbstractContextManager[None]:
        """Drop the gossip between two groups of hosts inside the block."""
        pairs = [pair for one in some for other in others for pair in ((one, other), (other, one))]
        ends = [f"-s {source.address} -d {target.address}" for source, target in pairs]
        return dropping(*_match_ports(ends, [self.gossip_port]))

    def without_ports(self, host: Host, *ports: int) -> AbstractContextManager[None]:
        """Drop the packets of a host from and to these ports inside the block. The default is the gossip port."""
        return dropping(*_match_ports([f"-s {host.address}", f"-d {host.address}"], ports or [self.gossip_port]))


def _match_ports(ends: Iterable[str], ports: Iterable[int]) -> list[str]:
    listed = ",".join(map(str, ports))
    return [f"{end} -p {kind} -m multiport --ports {listed}" for end in ends for kind in ("tcp", "udp")]
