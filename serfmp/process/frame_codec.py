"""Turns frames into bytes and back.

A frame becomes the MessagePack array `[kind, field, …]`, where the kind is its index among all frames. On the bus, each
message is an `Envelope` and a frame.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from types import GenericAlias
from typing import Any, Final

import msgpack
from msgspec import DecodeError, Struct, convert, structs
from msgspec.msgpack import Decoder

from serfmp.errors import InternalError
from serfmp.process.frames import Frame, FrameBatch, GossipFrame, LogLine, LogLines
from serfmp.process.packing import pack, unpack

BATCH_SIZE: Final = 256 * 1024
"""Size in bytes at which a `FrameBatch` is full."""

BATCH_FRAMES: Final = 256
"""Number of frames at which a `FrameBatch` is full. Its receiver answers nothing until it has handled them all."""

_HEADER: Final = struct.Struct(">IIQ")


class Envelope(Struct, frozen=True):
    """The header of a bus message. It lets a restarted process drop messages meant for its predecessor."""

    sender: int
    """The sending process's generation (start count)."""
    receiver: int
    """The generation (start count) of the process that the message is for."""
    sequence: int
    """Sequence number of a message between the gossip and detector processes; 0 for other messages."""


_FRAMES: Final = (*Frame.__subclasses__(), *GossipFrame.__subclasses__())
_KINDS: Final = {frame: kind for kind, frame in enumerate(_FRAMES)}
_GOSSIP_DECODERS: Final[dict[int, Decoder[tuple[Any, ...]]]] = {
    _KINDS[frame]: Decoder(GenericAlias(tuple, (int, *(field.type for field in structs.fields(frame)))))
    for frame in GossipFrame.__subclasses__()
}
"""Decoders by frame kind. They parse and convert in one pass, in half the time of `unpack` and `convert`."""


def encode(frame: Frame) -> bytes:
    """Return a frame as bytes."""
    return pack((_KINDS[type(frame)], *structs.astuple(frame)))


def decode(body: bytes) -> Frame:
    """Decode a frame. Raise `InternalError` if it is malformed."""
    try:
        # The second byte is the kind. In an array of more than 15 elements it is 0, which is not a gossip frame.
        decoder = _GOSSIP_DECODERS.get(body[1])
        try:
            return _FRAMES[body[1]](*decoder.decode(body)[1:]) if decoder else _unpack_and_convert(body)
        except (DecodeError, UnicodeDecodeError):  # for text that is not UTF-8, depending on the version of msgspec
            return _unpack_and_convert(body)
    except (ValueError, TypeError, IndexError, DecodeError, msgpack.exceptions.UnpackException) as error:
        raise InternalError(f"cannot decode a {len(body)}-byte frame on the bus: {error}") from error


def _unpack_and_convert(body: bytes) -> Frame:
    kind, *fields = unpack(body)
    frame: Frame = convert(fields, _FRAMES[kind], builtin_types=(bytes,))
    return frame


def decode_log_lines(body: bytes) -> list[LogLine]:
    """Decode a batch of log lines sent by the supervisor."""
    frame = decode(body)
    return frame.rows if isinstance(frame, LogLines) else []


def prepare_decoding() -> None:
    """Build msgspec's decoding tables now rather than on first use, so that forked processes share them."""
    for frame in Frame.__subclasses__():
        Decoder(frame)


def batch(bodies: Sequence[bytes]) -> Iterator[tuple[int, bytes]]:
    """Combine encoded frames. Yield each batch with the number of frames in it; a single frame stays as it is."""
    start = size = 0
    for end, body in enumerate(bodies, 1):
        size += len(body)
        if size >= BATCH_SIZE or end - start == BATCH_FRAMES or end == len(bodies):
            count = end - start
            yield count, body if count == 1 else encode(FrameBatch(list(bodies[start:end])))
            start, size = end, 0


def unbatch(frame: Frame) -> list[Frame]:
    """Unpack a `FrameBatch` into a list. Return `[frame]` for any other frame."""
    return [decode(body) for body in frame.frames] if type(frame) is FrameBatch else [frame]


def add_envelope(body: bytes, sender: int, receiver: int, sequence: int = 0) -> bytes:
    """Prefix an encoded frame with its `Envelope` header, made from the other arguments."""
    return _HEADER.pack(sender, receiver, sequence) + body


def decode_with_envelope(message: bytes) -> tuple[Envelope, Frame]:
    """Decode a bus message into its header and frame. Raise `InternalError` if it is malformed."""
    if len(message) < _HEADER.size:
        raise InternalError(f"a {len(message)}-byte message on the bus has no header")
    sender, receiver, sequence = _HEADER.unpack_from(message)
    return Envelope(sender, receiver, sequence), decode(message[_HEADER.size :])
