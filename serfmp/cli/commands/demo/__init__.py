"""`serfmp demo`."""

from __future__ import annotations

import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from serfmp.cli.command import Command
from serfmp.cli.commands.demo.hosts import BACK_AFTER, BAD_RELEASE, PORTS, ZONES, WebHost, require_free_ports
from serfmp.cli.commands.demo.shell import prepare_terminal
from serfmp.cli.flags import UsageError, integer
from serfmp.cli.output import flush, tell
from serfmp.client.advice import as_command
from serfmp.errors import UserError
from serfmp.system.signals import note_endings
from serfmp.testing.cluster import HOST, Cluster

FIRST_PORT: Final = 18500

START_TIME: Final = 120.0
"""Seconds to wait at startup for the health checks of all hosts to pass."""

POLL_TIME: Final = 0.1


@click.command("demo", cls=Command, acts=True, uses_stderr=True, examples=["serfmp demo"])
@click.option(
    "-port",
    type=integer,
    default=FIRST_PORT,
    metavar=str(FIRST_PORT),
    help=f"Port of the web UI. The demo also uses the next {PORTS - 1} ports.",
)
def run(port: int) -> None:
    """Run five agents on 127.0.0.1, each with a small web service, and print commands to try. Ctrl-C stops them and
    removes their files.
    """
    if not 1 <= port <= 65536 - PORTS:
        raise UsageError(f"-port must be from 1 to {65536 - PORTS}.")
    require_free_ports(port)
    endings = note_endings()
    _tell(f"Starting {len(ZONES)} agents...")
    try:
        with Cluster(0, profile="lan") as cluster, ExitStack() as servers:
            hosts = [WebHost(name, cluster, port, servers) for name in ZONES if not endings]
            if _wait_until_healthy(cluster, endings):
                _tell(_instructions(hosts[0], cluster.directory))
            while not endings:
                for news in filter(None, (host.poll() for host in hosts)):
                    _tell(news)
                time.sleep(POLL_TIME)
    except (RuntimeError, OSError) as error:
        if not endings:  # on Windows, Ctrl-C also stops an agent that is starting
            raise UserError(f"The demo failed: {error}") from error


def _tell(text: str) -> None:
    tell(text)
    flush()


def _wait_until_healthy(cluster: Cluster, endings: list[int]) -> bool:
    """Wait until all web services are healthy. Return False on a signal; raise `TimeoutError` after `START_TIME`."""
    deadline = time.monotonic() + START_TIME
    client = None if endings else cluster.client()
    while client and not endings:
        if len(client.services("web", passing=True)) == len(ZONES):
            return True
        if time.monotonic() > deadline:
            raise TimeoutError(f"the web services are not healthy after {START_TIME:g} s:\n{cluster[0].log()}")
        time.sleep(POLL_TIME)
    return False


def _instructions(host: WebHost, directory: Path) -> str:
    serfmp, preparation = prepare_terminal(host.address("rpc"))

    def commands(*lines: str) -> list[str]:
        return [f"{serfmp} {line}" for line in lines]

    lookup = [f'dig "@{HOST}" -p {host.ports["dns"]} +short web.service.serf SRV'] if shutil.which("dig") else []
    steps = {
        "Point that terminal at the demo": preparation,
        "List the nodes and services": [*commands("members", "services web"), *lookup],
        "Deploy v2, one node at a time": commands("rollout deploy v2 --drain=1s --keep"),
        f"Deploy {BAD_RELEASE}, which is broken. The rollout stops at its canary": commands(
            f"rollout deploy {BAD_RELEASE} --drain=1s --keep --canary=1 --gate=5s"
        ),
        "Ask each node which release it has": commands("query --summary release"),
        "Roll back": commands("rollout deploy v2 --rollback"),
        "Store a value on all nodes": commands("value set app/color green"),
        "Let a handler fail on web3, and find it": commands("event fail web3", "handlers --cluster"),
        "Let it succeed again": commands("event fail none"),
        "Break the service on web2, and crash the agent on web4": commands(
            "event break web2", "event --coalesce=false crash web4"
        ),
        "Watch the cluster (q quits), then ask what happened to web4": commands("top", "why web4"),
    }
    return (
        f"\nOpen http://{host.address('http')}/ and watch it while you try these in another terminal.\n\n"
        + "".join(
            f"{purpose}:\n" + "".join(f"  {as_command(line)}\n" for line in lines) for purpose, lines in steps.items()
        )
        + f"\nA broken service or agent recovers after {BACK_AFTER:g} s. Logs and configuration are in {directory}.\n"
        + "Ctrl-C stops the demo and removes that directory."
    )
