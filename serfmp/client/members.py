"""The `Member` class, in its own module because Python handler processes need no other result class."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain, repeat

from serfmp.client.member_rows import make_member_rows
from serfmp.model import rpc_commands as rpc


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member.

    `protocol_…` fields are gossip protocol versions, and `delegate_…` are Serf protocol versions.
    """

    name: str
    address: str
    """IP address; empty if the agent did not send one."""
    port: int
    tags: Mapping[str, str]
    status: str
    """alive, leaving, left, failed or none."""
    protocol_min: int
    protocol_max: int
    protocol_cur: int
    delegate_min: int
    delegate_max: int
    delegate_cur: int


def make_members(answer: rpc.Members | rpc.MemberEvent) -> tuple[Member, ...]:
    """Return the members of an answer or an event, in the same order."""
    return tuple([Member(*row) for row in make_member_rows(answer)])


def pair_with_records(answer: rpc.Members) -> list[tuple[Member, bytes]]:
    """Return the members of an answer, each with its record of services, which is empty if it has none."""
    return list(zip(make_members(answer), chain(answer["Records"], repeat(b"")), strict=False))
