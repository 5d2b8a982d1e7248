"""Which worker runs which handler."""

from __future__ import annotations

from typing import Any

from serfmp.agent.handler_assignment import HandlerAssignment
from serfmp.config.handlers import parse_handlers


def assign(assignment: HandlerAssignment, *handlers: Any) -> dict[str, list[str]]:
    """Return the commands of each worker."""
    assigned = assignment.assign(parse_handlers(handlers))
    return {name: [spec.command for spec in specs] for name, specs in assigned.items()}


def test_handlers_are_divided_evenly_and_stay_where_they_are() -> None:
    assignment = HandlerAssignment(2)
    assert assign(assignment) == {}
    assert assign(assignment, "user=a") == {"worker-0": ["a"]}
    assert assign(assignment, "user=b", "user=a", "user=c") == {"worker-0": ["a", "c"], "worker-1": ["b"]}
    assert assign(assignment, "user=c", "user=d") == {"worker-0": ["c"], "worker-1": ["d"]}
    assert assign(assignment, "user=a") == {"worker-0": ["a"], "worker-1": []}


def test_handlers_that_share_an_order_or_get_queries_share_a_worker() -> None:
    ordered = [{"on": ["user"], "run": command, "order": "agent"} for command in "abc"]
    queries = ["d", "query=e", "query:load=f"]
    assigned = assign(HandlerAssignment(2), *ordered, *queries, "user=g", "member-join=h")
    assert assigned == {"worker-0": ["a", "b", "c", "d", "e", "f"], "worker-1": ["g", "h"]}


def test_a_handler_stays_at_its_worker_when_a_reload_changes_its_order() -> None:
    assignment = HandlerAssignment(2)
    handlers = [{"name": name, "on": ["user"], "run": name} for name in "abc"]
    before = assign(assignment, *handlers)
    assert before == {"worker-0": ["a", "c"], "worker-1": ["b"]}
    handlers[1]["order"] = "agent"
    assert assign(assignment, *handlers) == before
    handlers[1]["order"] = "node"
    assert assign(assignment, *handlers) == before
