"""`serfmp reachability`: tests whether every live member acknowledges a query."""

from __future__ import annotations

import time
from typing import Final

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, answers, connected, explained, limit_of, rpc_options
from serfmp.cli.flags import format_flag, switch
from serfmp.cli.output import say, show
from serfmp.client import Client
from serfmp.text.escaping import visible
from serfmp.wire.serf_messages import PING

TIPS: Final = """\
Troubleshooting tips:
* Ensure that the bind addr:port is accessible by all other nodes
* If an advertise address is set, ensure it routes to the bind address
* Check that no nodes are behind a NAT
* If nodes are behind firewalls or iptables, check that Serf traffic is permitted (UDP and TCP)
* Verify networking equipment is functional"""


@click.command("reachability", cls=Command, of_serf=True, examples=["serfmp reachability -verbose"])
@format_flag()
@switch("-verbose", help="Print each ack and the duration.")
@rpc_options
def run(rpc: RpcOptions, form: str, verbose: bool) -> int:
    """Send a query to all nodes, and compare the acks with the list of live members. As in Serf, each node gets one
    chance, so packet loss shows up as missing acks. serfmp doctor retries.
    """
    try:
        with connected(rpc) as client:
            return _test(client, rpc, form, verbose)
    except KeyboardInterrupt:
        say("Test interrupted")
        return 1


def _test(client: Client, rpc: RpcOptions, form: str, verbose: bool) -> int:
    def report(text: str) -> None:
        if form == "text":
            say(text)

    with explained("Error getting members"):
        statuses = {member.name: member.status for member in client.members()}
    alive = {name for name, status in statuses.items() if status == "alive"}
    report(f"Total members: {len(statuses)}, live members: {len(alive)}")
    report("Starting reachability test...")
    began = last = time.monotonic()
    acks: dict[str, list[float]] = {}
    with explained("Error sending query"):
        for answer in answers(client.query(PING, ack=True), limit_of(rpc)):
            if answer.kind != "ack":
                continue
            if answer.node in acks:
                report(f"Duplicate response from '{visible(answer.node)}'")
            last = time.monotonic()
            acks.setdefault(answer.node, []).append(last - began)
            if verbose:
                report(f"\tAck from '{visible(answer.node)}'")
    if verbose:
        took = time.monotonic() - began
        report(f"Query time: {took:.2f} sec, time to last response: {last - began:.2f} sec")
    rows = []
    for node in sorted(alive | acks.keys()):
        times = acks.get(node, [])
        outcome = "missing" if not times else "surplus" if node not in alive else "answered"
        if outcome == "answered" and len(times) > 1:
            outcome = "duplicate"
        rows.append((node, statuses.get(node, "none"), outcome, len(times), round(times[0], 3) if times else None))
    is_reached = all(outcome == "answered" for _, _, outcome, _, _ in rows)
    if form == "text":
        _explain({node: outcome for node, _, outcome, _, _ in rows}, has_copies=any(row[3] > 1 for row in rows))
    else:
        columns = ("node", "status", "outcome", "acks", "seconds")
        nodes = [dict(zip(columns, row, strict=True)) for row in rows]
        show(form, {"members": len(statuses), "reached": is_reached, "nodes": nodes}, columns, rows)
    return 0 if is_reached else 1


def _explain(outcomes: dict[str, str], *, has_copies: bool) -> None:
    """Print which nodes are unreachable or not alive, as Serf does."""
    if has_copies:
        say("Duplicate responses means there is a misconfiguration. Verify that node names are unique.")
        return
    for outcome, title, cause in (
        ("missing", "Received less acks than live nodes! Missing acks from:", "gossip packets are being lost"),
        ("surplus", "Received more acks than live nodes! Acks from non-live nodes:", "is detecting false-failures"),
    ):
        if outcome in outcomes.values():
            say("\n\t".join([title, *(visible(node) for node, found in outcomes.items() if found == outcome)]))
            say(f"This could mean Serf {cause} due to a misconfiguration or network issue.\n\n{TIPS}")
            return
    say("Successfully contacted all live nodes")
