"""Puts the results of checks and the drains of a node into words, for `services`, `top` and `doctor`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from serfmp.model.definitions import MAINTENANCE_PREFIX, Verdict
from serfmp.model.error_texts import HTTP_STATUS, NO_LOOKUP_ANSWER, NO_SUCH_HOST, TIMED_OUT
from serfmp.model.owned_tags import BY_ROLLOUT
from serfmp.text.plurals import first_few

if TYPE_CHECKING:
    from serfmp.model.check_status import CheckStatus
    from serfmp.model.definitions import RegisteredCheck
    from serfmp.model.owned_tags import Drain
    from serfmp.model.services.instances import Instance

NO_CAUSE = "its node reports no failing check or drain; the state just changed, or its tag was set manually"


def nodes_to_ask(instances: Iterable[Instance]) -> list[str]:
    """Return the nodes that can explain why an instance is failing, draining or in the warning state.

    Failing nodes come first, as the list may be truncated.
    """
    down = [instance for instance in instances if instance.state in {"failing", "draining", "warning"}]
    down.sort(key=lambda instance: instance.state != "failing")
    return list(dict.fromkeys(instance.node for instance in down))


def describe_check(check: CheckStatus) -> str:
    """Describe a health check's state, such as "ok, but needs more consecutive passes"."""
    if check.error:
        return check.error + (f" ({check.failures} times in a row)" if check.failures > 1 else "")
    if check.is_passing:
        return f"ok, but {check.note}" if check.note else "ok"
    if not check.at:
        return "no result yet"
    if check.held_for > 0:
        return f"ok, but held down for {max(1, round(check.held_for))} s, because it is flapping"
    return "ok, but needs more consecutive passes"


def failed_in_lookup(check: CheckStatus) -> bool:
    """Return whether a check's last run failed because its host did not resolve.

    Agents report only the text of an error. Just its start counts, because a service's own words may follow.
    """
    wordings = NO_SUCH_HOST, f"{TIMED_OUT}: {NO_LOOKUP_ANSWER} "
    return any(re.match(wording.format(r"\S+"), check.error) for wording in wordings)


def failed_with_status(check: CheckStatus) -> bool:
    """Return whether a check's last run got an HTTP response, whose status it does not accept."""
    return check.error.startswith(HTTP_STATUS.format(""))


def describe_silence(ttl: float) -> str:
    """Return the output of a check whose heartbeat is overdue."""
    return f"no heartbeat for {ttl:g}s"


def describe_heartbeat(check: RegisteredCheck) -> str:
    """Return why a check with a `ttl` does not pass, without the application's own text; empty if it passes."""
    if check.verdict is Verdict.PASSING:
        return ""
    if check.verdict is Verdict.WARNING:
        return "the application reports a warning"
    if check.output == describe_silence(check.ttl):
        return check.output
    return "the application reports a failure" if check.output else "critical until the next successful heartbeat"


def describe_maintenance(instance: Instance) -> str:
    """Describe an instance's maintenance mode and its reason, or return "" if it is not in maintenance."""
    for check in instance.checks:
        if check.id.startswith(MAINTENANCE_PREFIX):
            return f"in maintenance: {check.notes}" if check.notes else "in maintenance"
    return ""


def name_instance(service: str, id: str) -> str:
    """Return a service's name, followed by the instance ID if that differs."""
    return service if id.lower() in {"", service} else f"{service} ({id})"


def describe_outdated(nodes: Sequence[str]) -> str:
    """Return a message saying that the agent's service data for `nodes` is out of date."""
    return f"the agent does not have the current instances of {first_few(nodes, 5)}"


def describe_checks(checks: Sequence[CheckStatus]) -> str:
    """Return the results of a service's checks in a line: the only check's result, or those that are not ok.

    Return `ok` if all checks are ok, and "" if there are none.
    """
    if len(checks) == 1:
        return describe_check(checks[0])
    has_several_instances = len({check.id for check in checks}) > 1
    wrong = [
        f"{check.id if has_several_instances else check.check}: {describe_check(check)}"
        for check in checks
        if check.error or not check.is_passing
    ]
    return "; ".join(wrong) or ("ok" if checks else "")


def describe_drains(drains: Iterable[Drain], service: str = "") -> str:
    """Return who has drained the node, or one of its services, and why; "" without a drain."""
    return "; ".join(
        "drained" + (f" for {drain.service}" if drain.service and not service else "") + _describe_cause(drain)
        for drain in drains
        if not service or drain.service in {"", service}
    )


def _describe_cause(drain: Drain) -> str:
    if drain.owner.startswith(BY_ROLLOUT) and drain.reason.startswith(BY_ROLLOUT):
        return f" by {drain.reason} of {drain.owner.removeprefix(BY_ROLLOUT)}"
    return (f" by a {drain.owner}" if drain.owner else "") + (f": {drain.reason}" if drain.reason else "")


def describe_doubt(doubt: str, last_known: Sequence[str]) -> str:
    """Return why an agent's view may be stale, and the services for which it serves last known instances."""
    return f"{doubt}; serving the last known instances of {', '.join(last_known)}" if last_known else doubt
