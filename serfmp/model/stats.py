"""Reads the answer to the RPC command `stats`, in which every value is a string."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from serfmp.model.staleness import Staleness


class AgentStats:
    """The statistics on which code acts. Serf lacks most keys, and an agent omits those with nothing to report."""

    def __init__(self, sections: Mapping[str, Mapping[str, str]]) -> None:
        agent, serf = sections.get("agent", {}), sections.get("serf", {})
        self._serf = serf
        self.name, self.version, self.tags = agent.get("name", ""), agent.get("version", ""), sections.get("tags", {})
        self.is_serf = not sections.get("runtime", {}).get("version", "").startswith("python")
        """Check this before sending a command that Serf lacks: it logs the command, and closes the connection."""
        self.is_encrypted = serf.get("encrypted") == "true"
        self.checks_users = "checks_users" in serf
        self.health_score = int(serf.get("health_score", 0))
        self.clocks = {clock: int(serf.get(f"{clock}_time", 0)) for clock in ("member", "event", "query")}
        self.has_detector_report = "member_time" in serf
        self.crashing_processes = serf.get("crashing_processes", "")
        self.frequent_stalls = serf.get("frequent_stalls", "")

        self.members = int(serf["members"]) if "members" in serf else None
        self.failed = int(serf.get("failed", 0))
        self.doubt = serf.get("doubt", "")
        self.is_joining = "joining" in serf
        self.join_error = serf.get("join_error", "")
        self.exec_seeds, self.exec_error = serf.get("exec_seeds", "").split(), serf.get("exec_error", "")

        self.fetches_records = "records" in serf
        self.records_bytes = int(serf["records_bytes"]) if "records_bytes" in serf else None
        self.records_outdated = int(serf.get("records_outdated", 0))
        self.records_doubt = serf.get("records_doubt", "")

        self.has_store = "values" in serf
        self.values, self.values_bytes = int(serf.get("values", 0)), int(serf.get("values_bytes", 0))
        self.values_refused = int(serf.get("values_refused", 0))
        self.values_digest = int(serf.get("values_digest", "0"), 16)
        self.values_doubt, self.is_store_partial = serf.get("values_doubt", ""), "values_partial" in serf
        self.values_error, self.values_future = serf.get("values_error", ""), serf.get("values_future", "")

        self.certificate = serf.get("rpc_certificate", "")
        self.certificate_digest = serf.get("rpc_certificate_digest", "")
        self.client_ca_digest = serf.get("rpc_client_ca_digest", "")

    @property
    def staleness(self) -> Staleness:
        """Why the agent's view may be stale. `doubt` says it in words."""
        return next((kind for kind in Staleness if kind == self._serf.get("doubt_kind")), Staleness.NONE)

    @property
    def is_new(self) -> bool:
        """Whether the agent has just started without seeds, and knows no peers."""
        return self.staleness is Staleness.NEW

    @property
    def awaits_values(self) -> bool:
        """Whether the key-value store is unsynced only because the agent is new, which is temporary."""
        return bool(self.values_doubt) and self.is_new

    @property
    def has_lost_members(self) -> bool:
        """Whether `serfmp force-leave -failed` would remove any member."""
        return bool(self.failed or self.unreached)

    # Splitting names is slow, so it waits until they are needed.

    @property
    def unreached(self) -> list[str]:
        """The members from before the agent's restart that it has not reached since, and that count as failed."""
        return shlex.split(self._serf.get("unreached", ""))

    @property
    def unlisted(self) -> list[str]:
        """The same in a healthy cluster, where they may have left while the agent was down."""
        return shlex.split(self._serf.get("unlisted", ""))

    @property
    def left_unlisted(self) -> list[str]:
        """The members that left before the agent's start, and that its peers still list."""
        return shlex.split(self._serf.get("left_unlisted", ""))

    @property
    def missing_members(self) -> list[str]:
        """The members that are alive in the snapshot, and that the agent has not heard of since its restart."""
        return shlex.split(self._serf.get("missing_members", ""))

    @property
    def recently_absent(self) -> set[str] | None:
        """The service hosts that left or failed within `last_list_timeout`; None if any absent one may have."""
        return set(shlex.split(self._serf["recently_absent"])) if "recently_absent" in self._serf else None
