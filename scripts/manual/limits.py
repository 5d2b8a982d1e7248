"""Prints the page of the limits that an operator can meet in ordinary use, from their constants.

.venv/bin/python -m scripts.manual.limits >docs/reference/limits.md

A constant's docstring says what is limited, and in its second sentence what happens beyond the limit.
"""

from __future__ import annotations

import importlib
import inspect
import re
from typing import Final

from msgspec import structs

INTRODUCTION: Final = """\
# Limits

<!-- Written by scripts/manual/limits.py from the constants: change those, not this page. -->

These are the limits to design for. An error names any other that you hit."""

TOPICS: Final = {
    "Members and gossip": """
        model.core_config:CoreConfig.node_limit model.core_config:CoreConfig.gossip_budget""",
    "Handlers": """
        config.handlers:HANDLERS_LIMIT events.handlers.lanes:SLOTS model.run_policy:QUEUE_LIMIT
        events.handlers.lanes:QUEUED_BYTES_LIMIT events.handlers.dispatcher:INPUT_LIMIT
        model.core_config:CoreConfig.event_buffer""",
    "Services": """
        model.services.records:INSTANCES_LIMIT model.services.records:RECORD_LIMIT
        services.detector.exchange:RECORDS_LIMIT model.services.registration_rules:CHECKS_LIMIT""",
    "Key-value store": """
        model.values:KEY_LIMIT values.limits:VALUE_LIMIT values.limits:KEYS_LIMIT values.limits:STORE_LIMIT
        values.limits:DELETED_LIMIT values.detector.writes:QUEUED_BYTES
        detector.stored_state:BYTE_RATE values.detector.writes:WRITE_RATE values.detector.writes:QUEUED_LIMIT""",
    "Rollouts": """
        rollout.messages:TARGETS_LIMIT rollout.messages:PAYLOAD_LIMIT
        rollout.messages:OUTPUT_LIMIT rollout.messages:ENTRIES_LIMIT""",
    "DNS and HTTP": """
        discovery.dns.server:CLIENT_LIMIT discovery.http.api:CLIENT_LIMIT""",
    "RPC": """
        io.rpc.server:CLIENT_LIMIT io.rpc.server:WAITING_LIMIT io.rpc.subscriptions:QUEUE_LIMIT
        io.rpc.unread_output:UNREAD_LIMIT""",
}
"""The constants of each section of the page, in the order of its rows."""


def describe(constant: str) -> str:
    """Return the row of `module:NAME`, or of the default of `module:Class.field`."""
    module_name, _, path = constant.partition(":")
    module, (owner, _, name) = importlib.import_module(f"serfmp.{module_name}"), path.rpartition(".")
    values = {field.name: field.default for field in structs.fields(getattr(module, owner))} if owner else vars(module)
    docstring = r'"""Maximum (?:number of )?([^"]*?)\.\s+Beyond it, ([^"]*?)\.[\s"]'
    found = re.search(rf"\b{name}: .*\n *{docstring}", inspect.getsource(module))
    if found is None:
        raise ValueError(f"the second sentence of the docstring of {constant} must say what happens beyond it")
    subject, effect = (" ".join(text.split()) for text in found.groups())
    value = show(values[name], is_size=bool(re.match("(total )?bytes|.* in bytes", subject)))
    return f"| {subject[0].upper()}{subject[1:]} | {value} | {effect} |"


def show(number: float, *, is_size: bool) -> str:
    """Return the value of a limit. A size has the largest unit that divides it."""
    for unit, size in (("MiB", 2**20), ("KiB", 2**10), ("bytes", 1)) if is_size else ():
        if number % size == 0:
            return f"{number // size:,} {unit}"
    return f"{number:,}".removesuffix(".0")


def page() -> str:
    """Return the content of the page."""
    lines = [INTRODUCTION]
    for topic, constants in TOPICS.items():
        lines += ["", f"## {topic}", "", "| Limit | Value | When exceeded |", "|---|---|---|"]
        lines += map(describe, constants.split())
    return "\n".join(lines)


if __name__ == "__main__":
    print(page())
