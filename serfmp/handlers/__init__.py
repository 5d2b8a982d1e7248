"""Event handlers in Python: decorators, and the arguments that handlers get. See docs/guides/python-handlers.md.

No process of the agent imports this package. `host` runs one handler for a worker, and `inspector` finds the handlers
of a module for the supervisor, each in an interpreter of its own.
"""

from serfmp.handlers.arguments import (
    Check,
    Event,
    Instance,
    Interrupted,
    Member,
    MemberEvent,
    Query,
    ServiceChange,
    UserEvent,
    ValueChange,
)
from serfmp.handlers.decorator_types import Options
from serfmp.handlers.decorators import (
    member_failed,
    member_join,
    member_leave,
    member_reap,
    member_update,
    on,
    query,
    rollout,
    service_change,
    user_event,
    value,
)
from serfmp.handlers.hooks import around_call, host_end, host_start

__all__ = [
    "Check",
    "Event",
    "Instance",
    "Interrupted",
    "Member",
    "MemberEvent",
    "Options",
    "Query",
    "ServiceChange",
    "UserEvent",
    "ValueChange",
    "around_call",
    "host_end",
    "host_start",
    "member_failed",
    "member_join",
    "member_leave",
    "member_reap",
    "member_update",
    "on",
    "query",
    "rollout",
    "service_change",
    "user_event",
    "value",
]
