"""What a worker and the host of a Python handler send each other over their socket.

The worker sends a `Setup`, then one `Call` at a time. Each is a tuple in the format of `marshal`, after its `LENGTH`:
both sides run the same interpreter, and a host needs no library to read it.

The host answers each call with a `REPLY`, the failure and the returned bytes. Users' code can write to the socket, so
the worker decodes nothing but this header.
"""

import struct
from typing import Final

VERSION: Final = 1
"""Changes with the protocol. A host runs the files that are installed when it starts, which may be a later version."""

LENGTH: Final = struct.Struct("!I")

REPLY: Final = struct.Struct("!2sBBQBI")
"""`MAGIC`, exit code, flags, size of the returned value, and the numbers of bytes of the two parts that follow."""

MAGIC: Final = b"\xf5R"

IS_LAST: Final = 1
"""Flag of a host that takes no further call."""
IMPORT_FAILED: Final = 2

Setup = tuple[str, str, bytes, str, str, float, int, int]
"""Module, function, their kept code, address and token of the RPC, seconds to wait before the import, `cpu_seconds`
and `max_memory`."""

MemberRow = tuple[str, bytes, int, dict[str, str], str, tuple[int, int, int, int, int, int]]
"""Name, address, port, tags, status and versions."""

Call = tuple[str, dict[str, object], list[MemberRow], int]
"""Kind of the event, the fields of the handler's argument, its members, and the bytes of the returned value to send."""
