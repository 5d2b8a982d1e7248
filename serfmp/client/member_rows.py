"""Members as named tuples, for `serfmp members`.

With `serfmp.client.Member`, a dataclass, that command would execute 5 % more instructions.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from serfmp.wire.address import to_text

MemberValues: TypeAlias = tuple[bytes, int, int, int, str, int, int, int, int, str, Mapping[str, str]]
"""The values of `serfmp.model.rpc_commands.MEMBER`."""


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


def make_member_rows(rows: Sequence[MemberValues], _records: Sequence[bytes] = ()) -> list[MemberRow]:
    """Return the members of an answer or an event, in the same order."""
    make = MemberRow._make
    return [
        make((name, to_text(ip) if ip else "", port, tags, status, p_min, p_max, p_cur, d_min, d_max, d_cur))
        for ip, d_cur, d_max, d_min, name, port, p_cur, p_max, p_min, status, tags in rows
    ]
