"""The kinds of stale views. They stand apart from `stale_view`, whose msgspec would slow down plain commands."""

from enum import StrEnum


class Staleness(StrEnum):
    """Why an agent's view of the cluster may be stale."""

    NONE = ""
    NEW = "new"
    """The agent just started and knows no peers. It serves lookups, but never reports "not found"."""
    JOINING = "joining"
    """The agent has seeds, or members from before a restart, and has reached none of them."""
    MISSING = "missing"
    """The agent just restarted, and has not reached all members that were alive before."""
    FETCHING = "fetching"
    """The agent just learned of members whose service records it has not fetched yet."""
    PARTITIONED = "cut-off"
    """The agent may be on the minority side of a network partition."""
