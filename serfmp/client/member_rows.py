"""A lightweight representation of members as named tuples, for the `serfmp members` command.

Using the `serfmp.client.Member` dataclass instead would cost that command 5 % more CPU instructions.
"""

from collections.abc import Mapping
from typing import NamedTuple

from serfmp.model import rpc_commands as rpc
from serfmp.wire.address import to_text


class MemberRow(NamedTuple):
    """The fields of `serfmp.client.Member`, in the same order."""

    name: str
    address: str
    port: int
    tags: Mapping[str, str]
    status: str
    protocol_min: int
    protocol_max: int
    protocol_cur: int
    delegate_min: int
    delegate_max: int
    delegate_cur: int


def make_member_rows(answer: rpc.Members | rpc.MemberEvent) -> list[MemberRow]:
    """Return the members of an answer or an event, in the same order."""
    return [
        MemberRow(
            one["Name"],
            to_text(one["Addr"]) if one["Addr"] else "",
            one["Port"],
            one["Tags"],
            one["Status"],
            one["ProtocolMin"],
            one["ProtocolMax"],
            one["ProtocolCur"],
            one["DelegateMin"],
            one["DelegateMax"],
            one["DelegateCur"],
        )
        for one in answer["Members"]
    ]
