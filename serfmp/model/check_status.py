"""Types for reporting a node's health check results, locally and to other members."""

from typing import Final

import msgspec

from serfmp.model.owned_tags import Drain
from serfmp.model.questions import Question

CHECKS_PROCESS: Final = "worker-0"

RUN_CHECK, PYTHON_CHECK, TTL_CHECK = "run", "python", "ttl"
"""The first word of `CheckStatus.check`, by which members and clients tell these kinds of checks."""


class CheckStatus(msgspec.Struct, frozen=True):
    """A check of a local service, with its last result. A service passes while all its checks do."""

    service: str
    port: int
    check: str
    """What the check does: `tcp`, `http /health` or `run ./ping`. It is unique within a service."""
    is_passing: bool
    """Whether the check passes, after applying the `rise`, `fall` and `hold` settings. Drains do not affect it."""
    successes: int = 0
    """Number of successful runs since the last failure."""
    failures: int = 0
    """Number of failed runs since the last success."""
    held_for: float = 0.0
    """Remaining seconds for which the service is held down."""
    at: float = 0.0
    """Time of the last result in seconds since the epoch; 0 before the first."""
    seconds: float = 0.0
    """Duration of the last run."""
    error: str = ""
    """The last run's error message; empty if the run succeeded."""
    output: str = ""
    """Up to 512 bytes from the end of the command's output, or from the beginning of the HTTP response's body."""
    id: str = ""
    """The ID of the service instance being checked."""
    is_warning: bool = False
    """Whether the check passes with a warning, which `error` describes."""
    note: str = ""
    """What the last run has left unchecked although it succeeded, such as the target of a redirect."""


class Causes(msgspec.Struct, frozen=True):
    """A node's report to another member of why its services are down."""

    node: str
    checks: list[CheckStatus] = []
    """All checks of the node's failing services."""
    drains: list[Drain] = []
    error: str = ""
    """An error message if the node's report is unavailable or incomplete."""


class ShowChecks(Question[list[CheckStatus]], frozen=True):
    """A request for the status of all local health checks, in configuration order. Send it to `CHECKS_PROCESS`."""
