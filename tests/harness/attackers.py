"""Sends what a stranger without key or token can send to an agent; used by `tests/chaos/test_attacks.py`.

As a program it runs one attack for a given time, with a limited number of connections and a limited rate, only against
the loopback addresses of its arguments.
"""

from __future__ import annotations

import contextlib
import itertools
import socket
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import msgpack

from serfmp.wire.messages import Alive, MessageType, User, encode
from serfmp.wire.msgpack_raw import pack
from serfmp.wire.serf_messages import QueryMessage, encode_serf
from tests.harness.addresses import Endpoint

MIB: Final = 1 << 20
USER_STATE: Final = 20 * MIB
"""Bytes of user state that a push/pull may announce."""

PACE_S: Final = 0.005
"""Seconds between two rounds over all connections."""

CONNECT_S: Final = 2.0

VERSIONS: Final = bytes((1, 5, 2, 2, 5, 5))


@dataclass(frozen=True, slots=True)
class Target:
    """Where an agent listens, and whether its gossip is encrypted."""

    gossip: Endpoint
    rpc: Endpoint
    metrics: Endpoint
    encrypted: bool


def expanding_streams(target: Target, until: float) -> None:
    """100 gossip streams, each with 20 kB that expand to 20 MiB of user state."""
    hold(target.gossip, 100, _expanding_state(b""), until)


def nested_states(target: Target, until: float) -> None:
    """30 such streams, each with the 20 MiB in the innermost list of Serf's state."""
    event = b"\xdb" + (USER_STATE - 100).to_bytes(4, "big")
    hold(target.gossip, 30, _expanding_state(b"\x02" + b"\x81\xa6Events\x91" * 2 + event), until)


def unfinished_streams(target: Target, until: float) -> None:
    """30 gossip streams that announce 20 MiB and keep back the last byte."""
    frame = bytes((MessageType.ENCRYPT,)) + USER_STATE.to_bytes(4, "big")
    start = frame if target.encrypted else _announced_state()
    hold(target.gossip, 30, start + bytes(USER_STATE - 1), until)


def idle_streams(target: Target, until: float) -> None:
    """127 gossip connections without a byte, replaced as soon as the agent closes them."""
    hold(target.gossip, 127, b"", until)


def idle_clients(target: Target, until: float) -> None:
    """1024 RPC connections without a byte."""
    hold(target.rpc, 1024, b"", until)


def unfinished_requests(target: Target, until: float) -> None:
    """1000 RPC connections, each with 1.4 MB of a request that does not end."""
    request = b"\x82\xa7Command\xdb" + (2 * MIB).to_bytes(4, "big") + bytes(1_400_000)
    hold(target.rpc, 1000, request, until)


def colliding_keys(target: Target, until: float) -> None:
    """12 RPC connections that send maps of 50 kB whose keys all collide in a hash table, again and again."""
    request = colliding_map()
    hold(target.rpc, 12, request, until, again=True)


def wrong_tokens(target: Target, until: float) -> None:
    """12 RPC connections that try tokens as fast as the agent answers."""
    handshake = msgpack.packb({"Command": "handshake", "Seq": 0}) + msgpack.packb({"Version": 1})
    tries = b"".join(
        msgpack.packb({"Command": "auth", "Seq": n}) + msgpack.packb({"AuthKey": f"guess {n}"}) for n in range(1, 200)
    )
    hold(target.rpc, 12, handshake + tries, until, again=True)


def idle_scrapers(target: Target, until: float) -> None:
    """64 connections to the metrics server without a byte."""
    hold(target.metrics, 64, b"", until)


def invented_members(target: Target, until: float) -> None:
    """65,536 members, by packets of 12 alive messages."""
    names = itertools.count()
    address = bytes((127, 250, 250, 250))

    def packet() -> bytes:
        return compound([encode(Alive(1, f"invented-{next(names)}", address, 7946, b"", VERSIONS)) for _ in range(12)])

    _flood(target.gossip, (packet() for _ in range(65_536 // 12)), until)


def costly_filters(target: Target, until: float) -> None:
    """40 queries, each with 40 tag filters that are costly to compile."""
    expression = "(" + "|".join(f"[a-z]{{1,{n}}}x" for n in range(10, 60)) + "){1,9}"
    costly = bytes((1,)) + msgpack.packb({"Tag": "role", "Expr": expression}, use_bin_type=False)
    address = socket.inet_aton("127.250.250.250")

    def packet(number: int) -> bytes:
        query = QueryMessage(number, number, address, 7946, "stranger", (costly,) * 40, 0, 0, 10**10, "costly", b"")
        return encode(User(encode_serf(query)))

    _flood(target.gossip, (packet(number) for number in range(1, 41)), until)


ATTACKS: Final[dict[str, Callable[[Target, float], None]]] = {
    attack.__name__: attack
    for attack in (
        expanding_streams,
        nested_states,
        unfinished_streams,
        idle_streams,
        idle_clients,
        unfinished_requests,
        colliding_keys,
        wrong_tokens,
        idle_scrapers,
        invented_members,
        costly_filters,
    )
}


# --- content ----------------------------------------------------------------------------------------------------------


def _announced_state() -> bytes:
    """Return the start of a push/pull without members that announces `USER_STATE` bytes of user state."""
    return b"\x06\x83\xa4Join\xc2\xa5Nodes\x00\xacUserStateLen" + pack(USER_STATE)


def _expanding_state(start: bytes) -> bytes:
    """Return a compressed push/pull whose user state consists of `start` and zeros."""
    content = {"Algo": 0, "Buf": lzw_run(_announced_state() + start, USER_STATE)}
    return bytes((MessageType.COMPRESS,)) + pack(content)


def compound(parts: list[bytes]) -> bytes:
    """Return a compound message."""
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return bytes((MessageType.COMPOUND, len(parts))) + lengths + b"".join(parts)


def lzw_run(prefix: bytes, zeros: int) -> bytes:
    """Return LZW data for `prefix` and at least so many zero bytes, with the highest possible ratio."""
    bits = filled = 0
    width, free, first = 9, 258, True

    def put(code: int) -> None:
        nonlocal bits, filled, width, free, first
        bits |= code << filled
        filled += width
        if not first and free < 4096:
            free += 1
            width = min(12, free.bit_length())
        first = False

    for byte in prefix:
        put(byte)
    put(0)
    entry = 1
    while zeros > 0:
        code, entry = (free, entry + 1) if free < 4096 else (4095, entry)
        put(code)
        zeros -= entry
    put(257)
    return bits.to_bytes((filled + 7) // 8, "little")


def colliding_map(late_keys: int = 3000) -> bytes:
    """Return a map of integer keys; `late_keys` of them take thousands of steps each to enter a CPython dict.

    11,000 keys occupy the places that the probe sequence `i = 5 * i + 1` visits in a table of 32,768. Each late key
    reaches this chain near its beginning, and has to follow it to the end.
    """
    size, place = 1 << 15, 0
    chain: dict[int, int] = {}
    while len(chain) < 11_000:
        chain[place] = len(chain)
        place = (5 * place + 1) % size
    late: list[int] = []
    for key in range(size, 1 << 22):
        place, perturb = key % size, key
        while perturb and place in chain:
            perturb >>= 5
            place = (5 * place + perturb + 1) % size
        if chain.get(place, size) < 4000:
            late.append(key)
            if len(late) == late_keys:
                break
    keys = [*chain, *late]
    return b"\xdf" + len(keys).to_bytes(4, "big") + b"".join(pack(key) + b"\xc0" for key in keys)


# --- sending ----------------------------------------------------------------------------------------------------------


def hold(endpoint: Endpoint, count: int, data: bytes, until: float, *, again: bool = False) -> None:
    """Keep `count` connections open, and replace those that are closed.

    Each sends `data` and then nothing; with `again`, it sends `data` again and again.
    """
    held: dict[socket.socket, int] = {}
    while time.monotonic() < until:
        for connection, position in list(held.items()):
            if _is_closed(connection):
                del held[connection]
                connection.close()
            elif position < len(data):
                with contextlib.suppress(OSError):
                    sent = position + connection.send(memoryview(data)[position : position + 65536])
                    held[connection] = sent % len(data) if again else sent
        while len(held) < count:
            try:
                connection = socket.create_connection((endpoint.host, endpoint.port), CONNECT_S)
            except OSError:
                break
            connection.setblocking(False)
            held[connection] = 0
        time.sleep(PACE_S)
    for connection in held:
        connection.close()


def _is_closed(connection: socket.socket) -> bool:
    try:
        return not connection.recv(65536)
    except BlockingIOError:
        return False
    except OSError:
        return True


def _flood(endpoint: Endpoint, packets: Iterator[bytes], until: float) -> None:
    """Send packets, one every millisecond, and then nothing."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for packet in packets:
            if time.monotonic() >= until:
                return
            with contextlib.suppress(OSError):
                sock.sendto(packet, (endpoint.host, endpoint.port))
            time.sleep(0.001)


def _endpoint(text: str) -> Endpoint:
    host, _, port = text.rpartition(":")
    return Endpoint(host, int(port))


def main() -> None:
    """Run the attack named on the command line."""
    name, gossip, rpc, metrics, kind, seconds = sys.argv[1:]
    target = Target(_endpoint(gossip), _endpoint(rpc), _endpoint(metrics), kind == "encrypted")
    ATTACKS[name](target, time.monotonic() + float(seconds))


if __name__ == "__main__":
    main()
