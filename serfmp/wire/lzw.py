"""LZW compression as Serf uses it. `compress` returns the same bytes as Serf.

See docs/internals/protocol/wire.md, LZW parameters.

It is written here because no library has this variant. A small input can expand 2,500 times, so `Decompressor` has a
limit and works in steps.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from serfmp.wire.errors import WireError

CLEAR: Final = 256
END: Final = 257
FIRST_FREE: Final = 258
MIN_WIDTH: Final = 9
MAX_WIDTH: Final = 12
TABLE_SIZE: Final = 1 << MAX_WIDTH
WRITER_FULL: Final = TABLE_SIZE - 1
"""Table size at which `compress` resets its LZW table."""

STEP: Final = 65536
"""Bytes that are compressed in a step, which takes 8 ms."""

_CLEAR_COST: Final = 4
"""Number of output bytes that each LZW clear code counts as in the budget of `Decompressor.step`.

Clear codes produce no output, so a long run of them could otherwise block the process.
"""

_ENTRY_BYTES: Final = 48
"""Memory of a table entry in addition to its content, in bytes."""

_TABLE_CONTENT: Final = TABLE_SIZE * TABLE_SIZE // 2
"""Upper bound on an LZW table's size in bytes, given that entry n holds at most n bytes."""

_LITERALS: Final = [bytes((value,)) for value in range(256)]
_REFILL: Final = 6
"""Input bytes read at a time, chosen so that the bit buffer fits two of CPython's internal integer digits."""


def compress(data: bytes) -> bytes:
    """Compress `data`."""
    steps = compress_in_steps(data)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            compressed: bytes = end.value
            return compressed


def compress_in_steps(data: bytes) -> Generator[int, None, bytes]:
    """Compress `data`. Each step yields the number of bytes that it has compressed, at most `STEP`."""
    out = bytearray()
    table: dict[int, int] = {}
    get = table.get
    bits, filled, width, threshold, last_code = CLEAR, MIN_WIDTH, MIN_WIDTH, 1 << MIN_WIDTH, END
    code = -1
    for start in range(0, len(data), STEP):
        piece = data[start : start + STEP]
        for byte in piece:
            if code < 0:
                code = byte
                continue
            key = code << 8 | byte
            known = get(key)
            if known is not None:
                code = known
                continue
            bits |= code << filled
            filled += width
            if filled >= 32:
                out += (bits & 0xFFFF_FFFF).to_bytes(4, "little")
                bits >>= 32
                filled -= 32
            last_code += 1
            if last_code == threshold:
                width += 1
                threshold <<= 1
            if last_code == WRITER_FULL:
                bits |= CLEAR << filled
                filled += width
                width, threshold, last_code = MIN_WIDTH, 1 << MIN_WIDTH, END
                table.clear()
            else:
                table[key] = last_code
            code = byte
        yield len(piece)
    if code >= 0:
        bits |= code << filled
        filled += width
        last_code += 1
        if last_code == threshold:
            width += 1
        if last_code == WRITER_FULL:
            bits |= CLEAR << filled
            filled += width
            width = MIN_WIDTH
    bits |= END << filled
    filled += width
    out += bits.to_bytes((filled + 7) // 8, "little")
    return bytes(out)


class Decompressor:
    """Decompress `data` in steps, to at most `limit` bytes. Raise `WireError` if it is invalid."""

    __slots__ = ("_data_size", "_since_clear", "_steps", "_table", "is_finished", "output")

    def __init__(self, data: bytes, limit: int) -> None:
        self.is_finished = False
        self.output = bytearray()
        """The output so far. Do not change it before the last step."""
        self._data_size = len(data)
        self._table: list[bytes] = [*_LITERALS, b"", b""]
        self._since_clear = 0
        """Number of bytes decompressed since the LZW table was last cleared, used as an upper estimate of its size."""
        self._steps = _decompress(data, limit, self._table, self.output)
        next(self._steps)

    @property
    def table_content(self) -> int:
        """Approximate size of the table entries in bytes: 0.1 MiB for text, up to 8 MiB for runs of one byte."""
        return min(self._since_clear, _TABLE_CONTENT)

    @property
    def mean_entry_length(self) -> float:
        """Approximate mean length of the table entries in bytes."""
        return self.table_content / len(self._table)

    @property
    def held(self) -> int:
        """Bytes of memory held by the input and the LZW table."""
        return self._data_size + self.table_content + _ENTRY_BYTES * len(self._table)

    def step(self, budget: int) -> bool:
        """Decompress about `budget` bytes. Return True when finished."""
        try:
            self._since_clear = self._steps.send(budget)
        except StopIteration:
            self.is_finished = True
        return self.is_finished


def _decompress(data: bytes, limit: int, table: list[bytes], output: bytearray) -> Generator[int, int, None]:
    """Decompress into `output`. Receive each step's byte budget; yield the output size since the last clear code."""
    position = bits = filled = since_clear = 0
    width, free, mask, last = MIN_WIDTH, FIRST_FREE, (1 << MIN_WIDTH) - 1, b""
    grow, integer = table.append, int.from_bytes
    while True:
        budget = yield since_clear
        stop = min(budget, limit + 1 - len(output))
        spent, cleared_at = 0, -since_clear
        chunks: list[bytes] = []
        add = chunks.append
        while spent < stop:
            if filled < width:
                piece = data[position : position + _REFILL]
                position += _REFILL
                bits |= integer(piece, "little") << filled
                filled += len(piece) * 8
                if filled < width:
                    raise WireError("compressed data has no end code")
            code = bits & mask
            bits >>= width
            filled -= width
            if code < free:
                entry = table[code]
                if not entry:
                    if code == END:
                        output += b"".join(chunks)
                        return
                    del table[FIRST_FREE:]
                    free, width, last = FIRST_FREE, MIN_WIDTH, b""
                    mask = (1 << MIN_WIDTH) - 1
                    spent += _CLEAR_COST
                    cleared_at = spent
                    continue
            elif code == free and last:
                entry = last + last[:1]
            else:
                raise WireError(f"compressed data contains the undefined code {code} (expected at most {free})")
            add(entry)
            spent += len(entry)
            if last:
                grow(last + entry[:1])
                free += 1
                if free > mask:
                    if width == MAX_WIDTH:
                        # The table is full and stays as it is until the next clear.
                        last = b""
                        continue
                    width += 1
                    mask = (1 << width) - 1
            elif free == TABLE_SIZE:
                continue
            last = entry
        output += b"".join(chunks)
        since_clear = spent - cleared_at
        if len(output) > limit:
            raise WireError(f"compressed data expands to more than {limit} bytes")
