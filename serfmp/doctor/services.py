"""Checks the services of the cluster, and the checks and the drain of the agent's node.

A cluster without services gets no findings.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from functools import partial

from serfmp.client import Member, ServiceReport
from serfmp.client.service_records import find_instances
from serfmp.doctor.finding import Finding, Status, list_some
from serfmp.plurals import counted
from serfmp.services.instances import ServiceState, invalid_tags
from serfmp.services.texts import describe_check, describe_drains


def check_services(members: Sequence[Member]) -> Iterator[Finding]:
    """Yield whether each service has a passing instance, and whether members have invalid tags for services."""
    instances = find_instances(members)
    names = {found.service for found in instances}
    found = partial(Finding, "services", f"read the services of {counted(len(members), 'member')}")
    passing = [found.service for found in instances if found.state is ServiceState.PASSING]
    if lost := names.difference(passing):
        seen = list_some(dict.fromkeys(lost, "no instance is passing"))
        advice = f"serfmp services {min(lost)} shows their states, and on each node the result of its check"
        yield found(Status.WARNING, seen, advice)
    elif names:
        total = counted(len(instances), "instance")
        yield found(Status.OK, f"{counted(len(names), 'service')}; {len(passing)} of {total} passing")
    invalid = {
        f"{key} of {member.name}": reason
        for member in members
        if member.status == "alive"
        for key, reason in invalid_tags(member.tags).items()
    }
    if invalid:
        advice = "these tags are ignored: correct them on their nodes, as in svc.web=8080"
        yield Finding("service tags", "read the tags of services", Status.WARNING, list_some(invalid), advice)


def check_own_services(report: ServiceReport) -> Iterator[Finding]:
    """Yield why services of the agent's node are down."""
    found = partial(Finding, "checks", "requested the results of this node's checks")
    if report.checks_error:
        advice = "checked services go down without their worker: see the agent's log, and serfmp top"
        yield found(Status.ERROR, report.checks_error, advice)
    wrong = {
        f"{check.service} ({check.check})": describe_check(check)
        for check in report.checks
        if check.error or not check.is_passing
    }
    if wrong:
        advice = "start the service, or correct its check; checks connect to the advertised address of the agent"
        yield found(Status.WARNING, list_some(wrong), advice)
    elif report.checks:
        yield found(Status.OK, f"{counted(len(report.checks), 'check passes', 'checks pass')}")
    if report.drains:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(drain.since for drain in report.drains)))
        seen = f"since {since} it is {describe_drains(report.drains)}"
        advice = "its services are down until serfmp undrain"
        yield Finding("drain", "checked whether this node is drained", Status.WARNING, seen, advice)
