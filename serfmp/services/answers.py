"""What an agent answers for a service, and whether it may answer that there is nothing.

Clients keep their servers after an error, but drop them for an empty list. So an answer has two sources. The instances
in the tags of the members are what the agent knows. *Remembered* members (`serfmp.services.last_lists`) fill the gaps
while it is in doubt, and a service in whose answer they appear is *kept*. An answer that is still empty then is
replaced by an error.

DNS and HTTP apply these rules to an index that they update for each change. RPC applies them in `find_kept`, for the
commands, the client and templates. Rollouts use only what the agent knows.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec import structs

from serfmp.model.members import Member
from serfmp.model.outlook import Doubt, Outlook, Remembered
from serfmp.services.instances import TAG_PREFIX, Instance, ServiceState, instances_of


def stands_in(remembered: Remembered, instance: Instance, *, has_passing: bool) -> bool:
    """Return whether an instance of a remembered member is in the answer.

    `has_passing`: whether the agent knows of a passing instance of the service. Then clients are better off without
    one that may be dead, except in the first seconds after a restart, which must not change the answer.
    """
    return remembered.is_fresh or (instance.state is ServiceState.PASSING and not has_passing)


def may_deny(outlook: Outlook, *, is_known: bool) -> bool:
    """Return whether the agent may answer that a name has no instance. `is_known`: it knows of unusable ones."""
    return outlook.doubt is Doubt.NONE or (outlook.doubt is Doubt.NEW and is_known)


def find_kept(members: Iterable[Member], remembered: Collection[Remembered]) -> list[Member]:
    """Return the remembered members that are in an answer, each with the tags of only those services."""
    if not remembered:
        return []
    passing = {one.service for member in members for one in instances_of(member) if one.state is ServiceState.PASSING}
    kept = []
    for row in remembered:
        tags = row.member.tags
        keys = [
            TAG_PREFIX + one.service
            for one in instances_of(row.member)
            if stands_in(row, one, has_passing=one.service in passing)
        ]
        if keys:
            dropped = {key for key in tags if key.startswith(TAG_PREFIX)}.difference(keys)
            kept.append(structs.replace(row.member, tags={key: tags[key] for key in tags if key not in dropped}))
    return kept
