"""Invocations for tests."""

from __future__ import annotations

from serfmp.events.handlers.invocation import Cause, Invocation
from serfmp.model.handler_specs import Command, HandlerSpec
from serfmp.model.run_policy import DEFAULT, DEFAULT_QUEUE, QueuePolicy, RunPolicy

PLAIN = DEFAULT_QUEUE


def invocation(
    number: int = 1,
    command: str | tuple[str, ...] = "x.sh",
    *,
    name: str = "",
    event: str = "user",
    stdin: bytes = b"",
    run: RunPolicy = DEFAULT,
    queue: QueuePolicy = PLAIN,
    lane: str = "",
    group: str = "",
) -> Invocation:
    """Return an invocation."""
    spec = HandlerSpec((), Command(command), name, run=run, queue=queue)
    group = group or spec.identity
    return Invocation(number, spec, lane or group, group, [Cause(event)], len(stdin))
