"""Encodes and decodes values with MessagePack. Text may contain bytes that are not UTF-8, as names of nodes do."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final

import msgpack
import msgspec

from serfmp.bound import Bound

KEPT_BUFFER: Final[Annotated[int, Bound("a larger buffer is freed after use", memory="it")]] = 1024 * 1024
"""Maximum number of bytes of the buffer that is reused for messages.

Otherwise the buffer is reused, which saves time.
"""

# The tags of a member can be a read-only mapping, which msgspec does not know.
_to_builtins: Final = partial(msgspec.to_builtins, builtin_types=(bytes,), enc_hook=dict)
_new_packer: Final = partial(msgpack.Packer, default=_to_builtins, unicode_errors="surrogateescape")


class _Packing:
    def __init__(self) -> None:
        self._packer = _new_packer()

    def pack(self, value: object) -> bytes:
        """Return the encoded value."""
        data: bytes = self._packer.pack(value)
        if len(data) > KEPT_BUFFER:
            self._packer = _new_packer()
        return data


pack: Final = _Packing().pack
"""Returns the encoded value. Structs become lists or maps."""

unpack: Final = partial(msgpack.unpackb, unicode_errors="surrogateescape")
"""Returns the value that `pack` has encoded, with lists instead of tuples."""
