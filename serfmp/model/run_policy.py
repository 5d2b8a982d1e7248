"""How a handler runs, queues and retries: the values of its configuration object, without its form.

Times are in seconds, sizes in bytes; 0 means no limit.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from serfmp.bound import Bound

OUTPUT_LIMIT: Final[Annotated[int, Bound("the last bytes are kept; logged", memory="it * events.lanes:SLOTS")]] = 8192
"""Maximum number of bytes of output kept of a script, unless its handler has an `output` limit."""

SCRIPT_NICE: Final = 10
"""Default increment to the agent's nice value, so that scripts do not delay the response to a ping."""

GRACE: Final = 5.0
"""Default time between SIGTERM and SIGKILL after a timeout."""

OBJECT_TIMEOUT: Final = 300.0
"""Default timeout of handlers in object form."""

QUEUE_LIMIT: Final[
    Annotated[int, Bound("its `queue.policy` applies: by default the oldest is dropped", "serfmp.events.dropped")]
] = 8192
"""Maximum number of queued invocations of a handler, unless it has a `queue.limit`."""

BACKOFF: Final = 1.0
"""Default delay before the first retry. It doubles with each further one."""

UNTIL_DONE: Final = 1 << 62
"""Default number of retries of a handler that renders a file."""

BACKOFF_LIMIT: Final = 300.0
"""Longest delay before a retry."""


class Order(StrEnum):
    """Which invocations start one after another, in the order of their events."""

    HANDLER = "handler"
    """Those of one handler."""
    AGENT = "agent"
    """Those of all handlers with this value, as in Serf."""
    EVENT = "event"
    """Those of one handler for events with the same name."""
    NODE = "node"
    """Those of one handler for the same member."""
    NONE = "none"
    """None of them."""


class Overflow(StrEnum):
    """What happens to a new invocation when the queue of its handler is full."""

    DROP_OLDEST = "drop-oldest"
    DROP_NEWEST = "drop-newest"
    COALESCE = "coalesce"
    """A member event is merged into the last queued one of its kind. If there is none, as `drop-oldest`."""


class Limits(msgspec.Struct, frozen=True, omit_defaults=True):
    """Resource limits of a script's processes. 0: as much as the agent."""

    address_space: int = 0
    """Rounded down to whole KiB."""
    cpu_seconds: int = 0
    open_files: int = 0


NO_LIMITS: Final = Limits()


class RunPolicy(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a script runs."""

    timeout: float = 0.0
    """Time after which its process group gets SIGTERM."""
    grace: float = GRACE
    """Time between SIGTERM and SIGKILL."""
    nice: int = SCRIPT_NICE
    """Increment to the agent's nice value."""
    limits: Limits = NO_LIMITS
    environment: tuple[str, ...] | None = None
    """Names of the agent's environment variables that it gets; None: all except secrets."""
    environment_file: str = ""
    """File with further variables, read at each run. With `-` before it, it may be missing."""
    directory: str = ""
    """Working directory; empty: the agent's."""
    output_limit: int = OUTPUT_LIMIT
    """Bytes of output that are kept."""
    separate: bool = False
    """Whether standard error is kept separate, so that only standard output is a response to a query."""
    rpc_access: bool = False
    """Whether it gets the address and token of the agent's RPC, as `SERF_RPC_ADDR` and `SERF_RPC_AUTH`."""
    report_errors: bool = False
    """Whether the asker of a query gets the end of the standard error of a failed run."""


DEFAULT: Final = RunPolicy()


class QueuePolicy(msgspec.Struct, frozen=True, omit_defaults=True):
    """How invocations of a handler are queued and retried."""

    order: Order = Order.HANDLER
    concurrency: int = 1
    """Maximum number of invocations that run at once."""
    limit: int = QUEUE_LIMIT
    """Maximum number of queued invocations."""
    overflow: Overflow = Overflow.DROP_OLDEST
    retries: int = 0
    """Number of retries after a failed run."""
    backoff: float = BACKOFF
    """Delay before the first retry."""


DEFAULT_QUEUE: Final = QueuePolicy()
