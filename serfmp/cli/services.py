"""`serfmp services`.

Instances come from the tags of the members, so any agent can list them. Results of checks and reasons of drains stay on
their node: they are shown only for the node of the agent that is asked.
"""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained, require_format
from serfmp.cli.flags import UsageError, command, format_flag, switch
from serfmp.cli.output import complain, iso_time, say, show, table
from serfmp.client import AgentError, UnsupportedError
from serfmp.client.calls import Request
from serfmp.errors import UserError, suggestion
from serfmp.escaping import visible
from serfmp.light_typing import TYPE_CHECKING
from serfmp.model.service_rows import InstanceRow, ReportRow
from serfmp.services.texts import describe_check, describe_drains

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from typing import Final

    from serfmp.cli.output import Plain
    from serfmp.client import Client
    from serfmp.client.calls import Call
    from serfmp.model.service_rows import CheckRow

COLUMNS: Final = ("service", "node", "address", "port", "state")

OUTPUT_LINES: Final = 5
"""Number of lines at the end of a check's output that the text format shows."""


class _ServicesOptions(RpcOptions):
    format = format_flag()
    near = switch("near", "Sort the instances of each service by their estimated round-trip time, and show it.")
    passing = switch("passing", "Only instances that can be used, as in DNS answers.")


@command(
    "services [options] [name]",
    _ServicesOptions,
    uses_stderr=True,
    examples=["serfmp services", "serfmp services web -passing -near -format=json"],
)
def run(options: _ServicesOptions, words: list[str]) -> int:
    """List the instances of all services, or of one. Their state is passing, failing, draining, or unreachable if the
    node has failed. Those of the agent's own node have the last result of their check.

    With a name, the exit code is 1 if no instance is listed.
    """
    if len(words) > 1:
        raise UsageError("Specify at most one service.")
    require_format(options.format)
    name = words[0] if words else ""
    if words == [""]:
        raise UserError("The name of the service is empty")
    report = _read_report(options, name)
    instances = [found for found in report.instances if found.state == "passing" or not options.passing]
    trips: dict[str, float | None] = {}
    if options.near:
        with connected(options) as client, explained("Error getting coordinates"):
            trips = _round_trips(client, report.node, {found.node for found in instances})
        instances.sort(key=lambda it: (it.service, it.node != report.node, trips[it.node] is None, trips[it.node]))
    if instances or options.format != "text":
        _print(instances, report, trips, options)
    elif not name:
        say(f"No member offers a {'passing ' if options.passing else ''}service.")
    if report.checks_error:
        complain(visible(f"Warning: the results of the agent's checks are missing: {report.checks_error}"))
    if name and not report.instances:
        known = {found.service for found in _read_report(options, "").instances}
        raise UserError(f"No member offers the service {name}{suggestion(name, known)}")
    if name and not instances:
        raise UserError(f"No instance of {name} is passing; serfmp services {name} shows their states")
    return 0


def _read_report(options: RpcOptions, name: str) -> ReportRow:
    """Return the instances, and what the agent knows about its own, if it has checks at all."""
    with explained("Error retrieving services"):
        with connected(options) as client:
            stats = client.stats()
            node = stats.get("agent", {}).get("name", "")
            if not stats.get("runtime", {}).get("version", "").startswith("python"):
                return _report_from_tags(client, node, name)  # Serf would log an unknown command
            try:
                request: Call[ReportRow] = Request("services", name, make=ReportRow)
                return client.do(request)
            except UnsupportedError:
                pass  # an older serfmp, which has closed the connection
        with connected(options) as client:
            return _report_from_tags(client, node, name)


def _report_from_tags(client: Client, node: str, name: str) -> ReportRow:
    found = client.services(name)
    return ReportRow(
        [], "", [], node, "", [], [InstanceRow(it.address, it.node, it.port, it.service, it.state) for it in found]
    )


def _round_trips(client: Client, own: str, nodes: Iterable[str]) -> dict[str, float | None]:
    """Return the estimated seconds from the agent to each node; None if they are unknown."""
    from serfmp.wire.coordinate import distance_ns

    try:
        here = client.coordinate(own)
    except AgentError:  # coordinates are disabled
        here = None

    def estimate(node: str) -> float | None:
        there = here and client.coordinate(node)
        if here is None or there is None or len(here.vec) != len(there.vec):
            return None
        return distance_ns(here, there) / 1e9

    return {node: 0.0 if node == own else estimate(node) for node in nodes}


def _print(
    instances: list[InstanceRow], report: ReportRow, trips: Mapping[str, float | None], options: _ServicesOptions
) -> None:
    checks = {(report.node, check.service): check for check in report.checks}
    drained = describe_drains(report.drains)
    maps: list[Plain] = []
    rows: list[list[str | int | None]] = []
    for found in instances:
        check, trip = checks.get((found.node, found.service)), trips.get(found.node)
        drain = drained if found.node == report.node else ""
        cells: list[str | int] = [found.service, found.node, found.address, found.port, found.state]
        fields: dict[str, Plain] = {**dict(zip(COLUMNS, cells, strict=True)), **({"rtt": trip} if options.near else {})}
        maps.append(fields | {"check": None if check is None else _check_map(check), "drain": drain or None})
        notes = "; ".join(filter(None, [drain, "" if check is None else f"{check.check}: {describe_check(check)}"]))
        rows.append([*cells, *([None if trip is None else f"{trip * 1000:.1f} ms"] if options.near else []), notes])
    columns = (*COLUMNS, *(["rtt"] if options.near else []), "check")
    if options.format != "text":
        show(options.format, {"services": maps}, columns, rows, maps)
        return
    say(table([columns, *([visible(str(cell or "-")).replace("|", "¦") for cell in row] for row in rows)]))
    for found in instances:
        check = checks.get((found.node, found.service))
        if check is not None and check.output.strip():
            say(f"\nLast output of the check of {found.service}:")
            for line in check.output.strip().split("\n")[-OUTPUT_LINES:]:
                say(f"    {visible(line.rstrip())}")


def _check_map(check: CheckRow) -> Plain:
    names = ("check", "is_passing", "successes", "failures", "held_for", "seconds", "error", "output")
    return {**{name: getattr(check, name) for name in names}, "at": iso_time(check.at) if check.at else None}
