"""The protocol between a worker and a *handler process*, which runs Python handlers.

The worker sends a `Setup`, then one `Call` at a time. Each is a `marshal`-encoded tuple with a `LENGTH` prefix,
so that a handler process needs no library to read it.

The process answers the setup and each call with a `REPLY`. `PART` and `LOG` may come before it, and `LOG` also between
calls. Each message consists of a `HEADER`, an optional error text and a body, sent in a single write: threads and
forked processes of a handler share the socket. Users' code can write to it too, so the worker decodes nothing but the
header.
"""

import struct
from typing import Final

import serfmp

VERSION: Final = int.from_bytes(serfmp.__version__.encode())
"""serfmp's version as an integer.

If serfmp is upgraded while the agent runs, a new handler process uses this value to detect that its worker is older,
and refuses to run.
"""

MARSHAL_VERSION: Final = 4
"""The `marshal` format that all supported interpreters read. Handlers may use an older Python than the agent."""

LENGTH: Final = struct.Struct("!I")

HEADER: Final = struct.Struct("!2sBBBQBH")
"""Message header: `MAGIC`, kind, exit code, flags, and the byte lengths of the return value, failure text and body."""

MAGIC: Final = b"\xf5R"

BODY_SIZE: Final = 8192
"""Maximum body size in bytes of a handler process's message. The limit keeps socket writes atomic."""

REPLY: Final = 0
"""Message kind: the import or call finished. The body holds the return value, continuing any `PART` messages."""
PART: Final = 1
"""Message kind: the body is a chunk of the return value, and more follows."""
LOG: Final = 2
"""Message kind: the body is a `logging` message, and the exit code field holds its level."""

IS_LAST: Final = 1
"""Flag: the handler process accepts no more calls."""
WAS_INTERRUPTED: Final = 2
"""Reply flag: the SIGTERM sent to cancel this handler call has been delivered, so it cannot hit the next call."""
HAS_TASKS: Final = 4
"""Reply flag: asyncio tasks are still running in the handler process.

Interrupting a handler call cancels that call's tasks, so the flag then refers only to tasks from earlier calls.
"""

HAS_THREADS: Final = 8
"""Flag: threads are still running that would block the interpreter's exit."""

Setup = tuple[str, bytes, str, str, int, int]
"""A handler process's setup: the module, its stored code, the RPC address and token, `cpu_seconds` and `max_memory`."""

MemberRow = tuple[str, bytes, int, dict[str, str], str, tuple[int, int, int, int, int, int]]
"""A member's name, address, port, tags, status and versions."""

Call = tuple[str, dict[str, object], list[MemberRow], int]
"""The arguments for a Python handler: (event kind, event fields, members, maximum result size in bytes).

The worker sends this tuple together with the function's name.
"""
