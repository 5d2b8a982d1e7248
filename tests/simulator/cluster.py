"""A simulated cluster: hosts, the network between them, the clock, and invariants that are checked all the time.

Runs are deterministic: the network and each host have their own seeded random generator. To verify that, compare
`trace_hash`, which covers every action of every host, such as sending a packet.

Packets and TCP requests go to whichever detector is running when they arrive; a reply goes only to the detector that
asked. A host whose agent is down refuses connections and reports closed ports; a lost host does not respond.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from random import Random
from struct import pack
from typing import TYPE_CHECKING, Final, NamedTuple, TypedDict, Unpack

from msgspec import structs

from serfmp.detector.effects import AnswerStream, CloseStream, Effect, Endpoint, Log, OpenStream, Resolve, SendPacket
from serfmp.detector.journal import Changes
from serfmp.detector.part import DetectorPart
from serfmp.detector.swim.node_table import NodeState
from serfmp.features import detector_parts
from serfmp.model.core_config import LAN, CoreConfig, Profile
from serfmp.model.events import Event
from serfmp.model.members import MemberStatus
from serfmp.model.owned_tags import LocalService
from serfmp.model.requests import AddressRequest, EventRequest, JoinRequest, LeaveRequest, Request
from serfmp.wire.acks import ack_for
from serfmp.wire.address import from_text
from serfmp.wire.errors import StreamFault
from serfmp.wire.messages import Message, decode_packet_message
from serfmp.wire.serf_messages import in_lamport_order
from tests.simulator.host import Input, SimulatedHost
from tests.simulator.network import Conditions, Network, Rule, Scheduler
from tests.simulator.observable import ObservableCore

if TYPE_CHECKING:
    from tests.simulator.invariants import Invariants

PORT: Final = 7946
"""Port of all agents; each has its own address."""
STREAM_PORT: Final = 40000
"""Source port of streams."""

_decode: Final = lru_cache(maxsize=8192)(decode_packet_message)
"""A cached message decoder. Messages are immutable, and each host receives many copies of each."""


class Overrides(TypedDict, total=False):
    """The fields of `CoreConfig` that simulations set."""

    address: bytes
    heal_interval: float
    coalesce_period: float
    quiescent_period: float
    orchestration: bool
    seeds: tuple[str, ...]
    tags: Mapping[str, str]
    services: tuple[LocalService, ...]
    registration: bool
    dns_addr: str
    has_state_dir: bool
    boot: str
    version: str


class _Stream(NamedTuple):
    """An open simulated TCP connection from `host` to `target`."""

    host: SimulatedHost
    core: ObservableCore
    target: SimulatedHost
    token: int
    wants_reply: bool


class Cluster:
    """A simulated cluster: its hosts, network and virtual clock."""

    def __init__(
        self,
        seed: int,
        profile: Profile = LAN,
        conditions: Conditions | None = None,
        invariants: Invariants | None = None,
        **config: Unpack[Overrides],
    ) -> None:
        """`config` overrides fields of every host's `CoreConfig`."""
        self.seed = seed
        self.profile = profile
        self.scheduler = Scheduler()
        self.network = Network(Random(f"network {seed}"), conditions or Conditions(), self.scheduler)
        self.hosts: dict[str, SimulatedHost] = {}
        self.counters: Counter[str] = Counter()
        """Cluster totals: `packets`, `streams` (attempted), `connections` (established), `user streams` (one-way)."""
        self.on_log: Callable[[SimulatedHost, Log], None] | None = None
        """Called for each log line."""
        self.on_event: Callable[[SimulatedHost, str, Event], None] | None = None
        """Called for each event that a consumer gets."""
        self.find_parts: Callable[[CoreConfig], Iterable[type[DetectorPart]]] = detector_parts
        """Returns the `DetectorPart` classes with which a new detector is created."""
        self._invariants = invariants
        self._config = config
        self._addresses = 0
        """Number of addresses allocated so far."""
        self._by_endpoint: dict[Endpoint, SimulatedHost] = {}
        self._digest = hashlib.blake2b(digest_size=8)
        self._streams: dict[int, _Stream] = {}
        self._last_stream = 0
        self._changes = 0

    @property
    def now(self) -> float:
        """Seconds of virtual time."""
        return self.scheduler.now

    @property
    def trace_hash(self) -> str:
        """A digest of everything that has happened."""
        return self._digest.hexdigest()

    @property
    def running(self) -> list[SimulatedHost]:
        """The hosts with a running agent."""
        return [host for host in self.hosts.values() if host.core is not None]

    def all_show(self, name: str, status: MemberStatus) -> bool:
        """Return whether every running agent reports `status` for the member `name`."""
        return all(host.statuses().get(name) is status for host in self.running)

    def has_suspects(self) -> bool:
        """Return whether an agent suspects a member."""
        tables = [host.running_core.swim.table for host in self.running]
        return any(record.state is NodeState.SUSPECT for table in tables for record in table)

    def is_whole(self) -> bool:
        """Return whether all running agents show each other as alive, and suspect no member."""
        running = self.running
        for statuses in (host.statuses() for host in running):
            if any(statuses.get(host.name) is not MemberStatus.ALIVE for host in running):
                return False
        return not self.has_suspects()

    # --- hosts --------------------------------------------------------------------------------------------------------

    def add(self, name: str, **config: Unpack[Overrides]) -> SimulatedHost:
        """Start a new host."""
        host = self.hosts[name] = self.add_rival(name, **config)
        return host

    def add_joined(self, count: int) -> list[SimulatedHost]:
        """Start several hosts, which join the first one. Return them all."""
        hosts = [self.add(f"n{number}") for number in range(count)]
        for host in hosts[1:]:
            self.join(host, hosts[0])
        return hosts

    def add_rival(self, name: str, **config: Unpack[Overrides]) -> SimulatedHost:
        """Start a host without listing it in `hosts`, so that it may duplicate another node's name."""
        default = CoreConfig(name, self._next_address(), PORT, profile=self.profile)
        host = self._create_host(structs.replace(default, **self._config | config))
        self._by_endpoint[host.endpoint] = host
        host.start()
        return host

    def _create_host(self, config: CoreConfig) -> SimulatedHost:
        return SimulatedHost(config.node, config, self)

    def _next_address(self) -> bytes:
        self._addresses += 1
        return nth_address(self._addresses - 1)

    def move(self, host: SimulatedHost, address: bytes = b"", *, keeps_old: bool = False) -> None:
        """Move a host to `address`, or to a fresh address by default.

        A running agent announces the change. A suspended agent does so when it resumes.
        With `keeps_old`, the host also stays reachable at its old address.
        """
        if not keeps_old:
            del self._by_endpoint[host.endpoint]
        host.configure(structs.replace(host.config, address=address or self._next_address()))
        self._by_endpoint[host.endpoint] = host
        if host.core is not None:
            self.request(host, AddressRequest(host.config.address), recipient=host.core)

    def crash(self, host: SimulatedHost, silent: bool = False) -> None:
        """Crash a host's agent. With `silent`, the whole host is lost, and does not refuse connections."""
        self._end_streams(host, silent)
        host.stop()
        host.silent = silent

    def kill(self, host: SimulatedHost) -> None:
        """Simulate a crash of the host's detector between two loop iterations, and restart it from its saved state.

        If invariants are being checked, first verify that the saved state matches the running detector.
        """
        if self._invariants is not None:
            self._invariants.check_saved_state(host)
        host.restart_detector()

    def replace_agent(self, host: SimulatedHost) -> None:
        """Start a fresh agent on `host`, discarding the saved state and the record of delivered events."""
        if self._invariants is not None:
            self._invariants.agent_replaced(host)
        host.start_afresh()

    def restart_gossip(self, host: SimulatedHost, seconds: float = 0.0) -> None:
        """Kill the gossip process; a new one starts after `seconds`. All its TCP connections are lost."""
        self._streams = {number: stream for number, stream in self._streams.items() if stream.host is not host}
        self._end_streams(host, silent=False)
        host.lose_gossip(seconds)

    def acknowledge(self, host: SimulatedHost) -> None:
        """Acknowledge all events that the consumers of a host got."""
        for consumer, sequence in host.delivered.items():
            host.running_core.acknowledge(consumer, sequence)
        host.end_iteration()

    # --- requests -----------------------------------------------------------------------------------------------------

    def request(
        self, host: SimulatedHost, request: Request, number: int | None = None, recipient: ObservableCore | None = None
    ) -> int:
        """Send a request to a host's detector. Return the ID under which `host.answers` will contain the answer.

        `recipient`: see `SimulatedHost.handle_input`.
        """
        if number is None:
            host.requests += 1
            number = host.requests
        request_id = ("rpc", 1, number)
        host.handle_input(lambda core: core.request(request_id, request, host.now), recipient)
        return number

    def join(self, host: SimulatedHost, *others: SimulatedHost, replay: bool = True) -> int:
        """Join other hosts by address."""
        return self.request(host, JoinRequest(tuple(f"{other.endpoint[0]}:{PORT}" for other in others), replay))

    def send_event(
        self, host: SimulatedHost, name: str, payload: bytes = b"", number: int | None = None, coalesce: bool = False
    ) -> int:
        """Send a user event."""
        return self.request(host, EventRequest(name, payload, coalesce), number)

    def leave(self, host: SimulatedHost) -> int:
        """Request a graceful leave."""
        return self.request(host, LeaveRequest())

    def forge(self, host: SimulatedHost, message: Message) -> None:
        """Inject a forged message into a host's detector."""
        host.handle_input(lambda core: core.receive(message, ("127.255.255.254", PORT), host.now, timed=False))

    def report_closed_port(self, host: SimulatedHost, target: SimulatedHost) -> None:
        """Send `host` a "port unreachable" error about `target`, even if that port is open."""
        host.receive(lambda core: core.port_unreachable(target.endpoint, host.now))

    # --- clock --------------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Let time pass."""
        end = self.now + seconds
        while self.scheduler.step(end):
            pass

    def run_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Run for up to `seconds`, until a condition on the hosts' state holds. Return whether it holds."""
        end = self.now + seconds
        checked = -1
        while True:
            if checked != self._changes:
                checked = self._changes
                if condition():
                    return True
            if not self.scheduler.step(end):
                return condition()

    # --- for the hosts ------------------------------------------------------------------------------------------------

    def state_saved(self, host: SimulatedHost, changes: Changes) -> None:
        """Count and check the state changes that a detector has just saved."""
        self._changes += 1
        if self._invariants is not None:
            self._invariants.check_changes(host, changes)

    def event_delivered(self, host: SimulatedHost, consumer: str, event: Event) -> None:
        """Observe the first delivery of an event to a consumer."""
        self._changes += 1
        if self._invariants is not None:
            self._invariants.check_event(host, consumer, event)
        if self.on_event is not None:
            self.on_event(host, consumer, event)

    def batch_ended(self, host: SimulatedHost, effects: list[Effect]) -> None:
        """Hash a detector's latest actions to verify determinism, and check the invariants."""
        digest = self._digest
        digest.update(pack("<d", self.now) + host.name.encode())
        for effect in effects:
            if isinstance(effect, SendPacket):
                digest.update(f"{effect.destination}{len(effect.parts)}".encode())
                for part in effect.parts:
                    digest.update(part)
            else:
                self._changes += 1
                digest.update(repr(effect).encode(errors="surrogateescape"))
                if self.on_log is not None and isinstance(effect, Log):
                    self.on_log(host, effect)
        if self._invariants is not None:
            self._invariants.check_batch(host, effects)

    def perform(self, host: SimulatedHost, effect: Effect) -> None:
        """Perform a network effect: send a packet, open, answer or close a stream, or resolve a name."""
        match effect:
            case SendPacket():
                self._send(host, effect)
            case OpenStream():
                self._open(host, effect)
            case AnswerStream(stream, reply):
                self._answer_stream(stream, reply)
            case CloseStream(stream):
                self._answer_stream(stream, None)
            case Resolve(token, name, _):
                self._resolve(host, token, name)

    def _resolve(self, host: SimulatedHost, token: int, name: str) -> None:
        found = self.hosts.get(name)
        addresses = () if found is None else (found.endpoint[0],)
        error = "" if addresses else f"lookup {name}: no such host"
        core = host.running_core
        self.scheduler.after(
            self.network.delay(),
            lambda: host.receive(lambda core: core.resolved(token, addresses, error, host.now), core),
        )

    # --- UDP ----------------------------------------------------------------------------------------------------------

    def _send(self, host: SimulatedHost, packet: SendPacket) -> None:
        self.counters["packets"] += 1
        target = self._by_endpoint.get(packet.destination)
        if target is None:
            return
        refused = _has_crashed(target) or self.network.refuses(host.name, target.name)
        for delay in self.network.packet_delays(host.name, target.name):
            if not refused:
                self._arrive(target, delay, packet.parts, (host.source or host.endpoint[0], PORT))
            elif self.network.packet_delays(target.name, host.name):
                self.scheduler.after(2 * delay, lambda: self.report_closed_port(host, target))

    def _arrive(self, target: SimulatedHost, delay: float, parts: tuple[bytes, ...], source: Endpoint) -> None:
        arrival = self.now + delay

        def hand_in(core: ObservableCore) -> None:
            target.packets.append(hand_in)
            ack = None if core.is_alone else ack_for(parts, *source, target.name, core.ack_payload)
            if ack is not None:
                host, port, message = ack
                self._send(target, SendPacket((host, port), (message,), checksum=False))
            for part in in_lamport_order(list(parts if ack is None else parts[1:])):
                core.receive(_decode(part), source, arrival - target.slept, timed=True)

        self.scheduler.at(arrival, lambda: target.receive(hand_in))

    # --- TCP ----------------------------------------------------------------------------------------------------------

    def _open(self, host: SimulatedHost, effect: OpenStream) -> None:
        self.counters["streams"] += 1
        self.counters["user streams"] += not effect.reply
        core, network = host.running_core, self.network
        target = self._by_endpoint.get(effect.destination)
        place = f"{effect.destination[0]}:{effect.destination[1]}"

        def fail(rule: Rule) -> Input:
            error = f"dial tcp {place}: {rule.value}"
            fault = StreamFault.REFUSED if rule is Rule.RESET else StreamFault.NETWORK
            return lambda core: core.stream_replied(effect.token, None, error, host.now, fault)

        rule = Rule.RESET if target is None else network.rule_for_connections(host.name, target.name)
        if target is not None and rule is Rule.ACCEPT and _has_crashed(target):
            rule = Rule.RESET
        if target is None or rule in {Rule.REJECT, Rule.RESET}:
            refused = fail(rule)
            self.scheduler.after(network.delay(), lambda: host.receive(refused, core))
            return
        timeout = fail(Rule.DROP)
        self.scheduler.after(effect.timeout, lambda: host.receive(timeout, core))
        if target.core is None or rule is Rule.DROP:
            return
        self.counters["connections"] += 1
        self._last_stream += 1
        stream = self._last_stream
        self._streams[stream] = _Stream(host, core, target, effect.token, effect.reply)
        source = (host.source or host.endpoint[0], STREAM_PORT)

        def hand_in(core: ObservableCore) -> None:
            target.streams[stream] = hand_in
            core.receive_stream(stream, effect.request, source, target.now)

        self.scheduler.after(network.connect_delay(), lambda: target.receive(hand_in))

    def _answer_stream(self, number: int, reply: bytes | None) -> None:
        stream = self._streams.pop(number, None)
        if stream is None:
            return
        host, core, target, token, wants_reply = stream
        target.streams.pop(number, None)
        error = "" if reply is not None or not wants_reply else "EOF"
        if self.network.streams_pass(target.name, host.name):
            self.scheduler.after(
                self.network.stream_delay(),
                lambda: host.receive(lambda core: core.stream_replied(token, reply, error, host.now), core),
            )

    def _end_streams(self, host: SimulatedHost, silent: bool) -> None:
        """Close the TCP connections to a host. With `silent`, its peers are not notified."""
        for number in [number for number, stream in self._streams.items() if stream.target is host]:
            if silent:
                del self._streams[number]
            else:
                self._answer_stream(number, None)


def nth_address(number: int) -> bytes:
    """Return the IP address of the simulated host with index `number`: 127.0.0.1 for 0."""
    return from_text(f"127.0.{number // 250}.{number % 250 + 1}")


def _has_crashed(host: SimulatedHost) -> bool:
    """Return whether a host runs without an agent, so that it refuses packets and connections."""
    return host.core is None and not host.silent
