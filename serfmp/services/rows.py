"""The answer to the RPC command `services` as named tuples, with the fields in the order of `rpc_commands`.

`serfmp services` prints these. The records of the client would double its time with their import of msgspec.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence


class InstanceRow(NamedTuple):
    """The fields of `serfmp.services.instances.Instance`."""

    address: str
    node: str
    port: int
    service: str
    state: str


class CheckRow(NamedTuple):
    """The fields of `serfmp.model.check_status.CheckStatus`."""

    at: float
    check: str
    error: str
    failures: int
    held_for: float
    is_passing: bool
    output: str
    port: int
    seconds: float
    service: str
    successes: int


class DrainRow(NamedTuple):
    """The fields of `serfmp.model.owned_tags.Drain`."""

    owner: str
    reason: str
    since: float
    service: str = ""


class CausesRow:
    """The fields of `serfmp.model.check_status.Causes`."""

    def __init__(self, checks: Sequence[CheckRow], drains: Sequence[DrainRow], error: str, node: str) -> None:
        self.checks = list(map(CheckRow._make, checks))
        self.drains = list(map(DrainRow._make, drains))
        self.error = error
        self.node = node


class ReportRow:
    """The fields of `serfmp.client.ServiceReport`, made from the values of the answer."""

    is_from_tags = False
    """Whether the agent lacks the command, so that the client has read the instances from its members."""

    def __init__(
        self,
        checks: Sequence[CheckRow],
        checks_error: str,
        drains: Sequence[DrainRow],
        node: str,
        doubt: str,
        kept: Sequence[str],
        instances: Sequence[InstanceRow],
        causes: Sequence[tuple[Sequence[CheckRow], Sequence[DrainRow], str, str]] = (),
    ) -> None:
        self.checks = list(map(CheckRow._make, checks))
        self.checks_error = checks_error
        self.drains = list(map(DrainRow._make, drains))
        self.node = node
        self.doubt = doubt
        self.kept = kept
        self.instances = list(map(InstanceRow._make, instances))
        self.causes = [CausesRow(*row) for row in causes]
