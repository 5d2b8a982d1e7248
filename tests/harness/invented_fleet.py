"""Thousands of invented members with orchestration and service instances, which answer one agent as its peers would.

    python -m tests.harness.invented_fleet MEMBERS

They take `PORT` on all addresses, so run this in a network namespace with only loopback. It prints a line when it is
ready. The members have no values, and accept none. They answer a query with what the agent itself answers to it.
"""

import asyncio
import contextlib
import socket
import sys
from random import Random

from msgspec.structs import replace

from serfmp.model.definitions import RECORD_TAG, RecordVersion, Registration
from serfmp.model.owned_tags import ORCHESTRATION_TAG, ORCHESTRATION_VALUE
from serfmp.model.services.record_versions import make_version
from serfmp.model.services.records import describe_registered, encode_entry
from serfmp.model.services.registrations import parse_registration
from serfmp.services.record_messages import RECORDS_TYPE, RecordSent, decode_records, encode_records
from serfmp.system import reply_source
from serfmp.values.messages import VALUES_TYPE, ValuesAnswer, ValuesHave, decode_values, encode_values
from serfmp.wire.messages import Ack, Alive, IndirectPing, Ping, PushPullNode, User, decode_packet_message, encode
from serfmp.wire.packet import open_packet
from serfmp.wire.push_pull import PushPullReader, encode_push_pull
from serfmp.wire.serf_messages import NodeFilter, QueryResponse, SerfType, decode_filter, decode_serf, encode_serf
from serfmp.wire.serf_state import PushPullState, encode_push_pull_state
from serfmp.wire.stream import StreamReader, decode_stream_message, encode_stream_user, seal_stream
from serfmp.wire.tags import add_version, encode_tags
from tests.harness.invented_members import PLAIN, PORT, VERSIONS, address, name

INSTANCES = 2
"""Of each member."""

SERVICES = 200
ZONES = 3

BURST = 20
"""Responses that are sent without a pause, so that none is lost in a buffer."""

NO_BROADCAST_FLAG = 2


def invent_instance(rng: Random, number: int) -> Registration:
    """Return an instance such as a scheduler registers: 450 bytes, with an ID and a check of its own."""
    service, task = f"service-{rng.randrange(SERVICES)}", rng.randbytes(16).hex()
    return parse_registration(
        {
            "name": service,
            "id": f"task-{task}-{service}",
            "port": 20000 + number,
            "tags": ["traefik.enable=true", f"traefik.http.routers.{service}.rule=Host(`{service}.example.com`)"],
            "meta": {"version": f"1.{rng.randrange(4)}.0", "external-source": "scheduler", "task": task},
            "check": {"id": f"check-{task}", "ttl": "24h", "initial": "passing"},
        }
    )


def invent_record(seed: int, count: int = INSTANCES) -> RecordVersion:
    """Return a member's service record, which is always the same for a seed."""
    rng = Random(seed)
    instances = [describe_registered(invent_instance(rng, number)) for number in range(count)]
    return make_version({instance.definition.id: encode_entry(instance) for instance in instances})


def announce(number: int, record: RecordVersion, incarnation: int = 1) -> Alive:
    """Return the alive message of a member."""
    tags = {
        "role": "web",
        "zone": str(number % ZONES),
        RECORD_TAG: record.digest,
        ORCHESTRATION_TAG: ORCHESTRATION_VALUE,
    }
    meta = add_version(encode_tags(tags), "3.0.0", has_store=True)
    return Alive(incarnation, name(number), address(number), PORT, meta, VERSIONS)


class Fleet:
    def __init__(self, count):
        self.records = {name(number): invent_record(number) for number in range(count)}
        self.hosts = {name(number): socket.inet_ntoa(address(number)) for number in range(count)}
        self.names = {host: member for member, host in self.hosts.items()}
        rows = [PushPullNode(announce(number, record), 0) for number, record in enumerate(self.records.values())]
        state = encode_push_pull_state(PushPullState(1, dict.fromkeys(self.records, 1), event_ltime=1, query_ltime=1))
        self.state = seal_stream(encode_push_pull(False, rows, state), PLAIN, outbound=False)
        self.queries = {}
        """By their ID, and by that of their copy for the agent."""
        self.tasks = set()
        self.udp = socket.socket(type=socket.SOCK_DGRAM)
        self.udp.bind(("0.0.0.0", PORT))
        reply_source.enable(self.udp)

    async def serve(self):
        asyncio.get_running_loop().add_reader(self.udp, self.read_packet)
        async with await asyncio.start_server(self.read_stream, "0.0.0.0", PORT) as server:
            print("ready", flush=True)  # noqa: T201
            await server.serve_forever()

    def read_packet(self):
        packet, agent, asked = reply_source.receive(self.udp, 65536)
        for message in map(decode_packet_message, open_packet(packet, PLAIN, 1 << 20).parts):
            if isinstance(message, Ping | IndirectPing):
                reply_source.reply(self.udp, encode(Ack(message.sequence)), agent, asked)
            elif isinstance(message, User) and message.payload[0] == RECORDS_TYPE:
                self.udp.sendto(encode(User(self.send_record(message.payload))), agent)
            elif isinstance(message, User) and message.payload[0] in {SerfType.QUERY, SerfType.QUERY_RESPONSE}:
                self.follow_query(decode_serf(message.payload), agent)

    def send_record(self, payload):
        member = decode_records(payload).node
        record = self.records[member]
        return encode_records(RecordSent(member, member, record.digest, "", record.record))

    def follow_query(self, message, agent):
        if isinstance(message, QueryResponse):
            task = asyncio.create_task(self.respond(self.queries[message.id], message, agent))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
        elif message.id not in self.queries:
            self.queries[message.id] = self.queries[message.id ^ 1] = message
            sender = {"address": address(0), "port": PORT, "source_node": name(0)}
            copy = replace(message, id=message.id ^ 1, filters=(), flags=message.flags | NO_BROADCAST_FLAG, **sender)
            self.udp.sendto(encode(User(encode_serf(copy))), agent)

    async def respond(self, query, model, agent):
        named = [one.names for one in map(decode_filter, query.filters) if isinstance(one, NodeFilter)]
        for number, member in enumerate(filter(self.hosts.__contains__, named[0] if named else self.hosts)):
            with socket.socket(type=socket.SOCK_DGRAM) as udp:
                udp.bind((self.hosts[member], 0))
                udp.sendto(encode(User(encode_serf(replace(model, id=query.id, sender=member)))), agent)
            if number % BURST == 0:
                await asyncio.sleep(0.004)

    async def read_stream(self, reader, writer):
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            stream = StreamReader(PLAIN, inbound=True)
            while stream.message is None and (data := await reader.read(1 << 20)):
                stream.feed(data)
                while stream.step(1 << 14):  # noqa: ASYNC110  pings must not wait
                    await asyncio.sleep(0)
            if stream.message is not None:
                writer.write(self.reply(self.names[writer.get_extra_info("sockname")[0]], stream.message))
                await writer.drain()

    def reply(self, member, request):
        message = decode_stream_message(request)
        if isinstance(message, PushPullReader):
            return self.state
        if isinstance(message, Ping):
            answer = encode(Ack(message.sequence))
        elif message.payload[0] == RECORDS_TYPE:
            answer = encode_stream_user(self.send_record(message.payload))
        elif message.payload[0] == VALUES_TYPE and isinstance(decode_values(message.payload), ValuesHave):
            answer = encode_stream_user(encode_values(ValuesAnswer(member, (), b"", b"")))
        else:
            return b""
        return seal_stream(answer, PLAIN, outbound=False)


if __name__ == "__main__":
    asyncio.run(Fleet(int(sys.argv[1])).serve())
