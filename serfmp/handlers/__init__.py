"""Event handlers in Python: decorators, and the arguments that handlers get. See docs/python-handlers.md.

No process of the agent imports this package. `host` runs one handler for a worker, and `inspector` finds the handlers
of a module for the supervisor, each in an interpreter of its own.
"""

from serfmp.handlers.arguments import Check, Event, Interrupted, Member, MemberEvent, Query, UserEvent, ValueChange
from serfmp.handlers.decorators import (
    Options,
    member_failed,
    member_join,
    member_leave,
    member_reap,
    member_update,
    on,
    query,
    rollout,
    user_event,
    value,
)

__all__ = [
    "Check",
    "Event",
    "Interrupted",
    "Member",
    "MemberEvent",
    "Options",
    "Query",
    "UserEvent",
    "ValueChange",
    "member_failed",
    "member_join",
    "member_leave",
    "member_reap",
    "member_update",
    "on",
    "query",
    "rollout",
    "user_event",
    "value",
]
