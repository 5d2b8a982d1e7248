"""Tells what the checks of an instance prove. Its state does not, because a drain or maintenance mode hides them."""

from enum import IntEnum

from serfmp.model.definitions import MAINTENANCE_PREFIX, Verdict
from serfmp.model.services.instances import Instance, ServiceState
from serfmp.model.services.records import read_entry, split_entries


class Grade(IntEnum):
    """The health of an instance, from worst to best."""

    FAILING = 0
    WARNING = 1
    """It gets traffic, but may be dead."""
    PASSING = 2


def find_grade(instance: Instance, record: bytes) -> Grade:
    """Return the health of an instance, given the record of its node. One that is only a drained tag passes."""
    checks = instance.checks
    # An instance that a tag describes comes without its checks. Its node's record has them during a warning.
    if not instance.is_recorded and (entry := split_entries(record).get(instance.id)):
        checks = recorded.checks if (recorded := read_entry(instance.id, entry)) else ()
    checks = tuple(check for check in checks if not check.id.startswith(MAINTENANCE_PREFIX))
    if instance.state is ServiceState.FAILING or any(check.verdict is Verdict.CRITICAL for check in checks):
        return Grade.FAILING
    warns = any(check.verdict is Verdict.WARNING and check.kind != "ttl" for check in checks)  # a heartbeat shows life
    return Grade.WARNING if warns else Grade.PASSING
