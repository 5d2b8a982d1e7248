"""Finds out whether a rollout was aborted while this node could not be reached, as when its host was paused."""

from __future__ import annotations

from typing import Final

from serfmp.rollout.messages import VERDICT_ABORTED, Reply, ShowRun, unpack_plan
from serfmp.rollout.node.run_host import RunHost, sleep
from serfmp.rollout.node.run_store import StoredRun
from serfmp.rollout.steps import TICK, Gather

PEERS_ASKED: Final = 8
"""Number of the other participants that are asked. An abort goes to all of them."""


async def was_aborted(host: RunHost, run: StoredRun) -> bool:
    """Ask other participants whether a run was aborted. Silence counts as no abort.

    So does any other end: a rollout that has finished without this node still wants its release here.
    """
    peers = [name for name in unpack_plan(run.plan).participants if name != host.name]
    gather = Gather([ShowRun(run.id)], peers[:PEERS_ASKED], _is_aborted)
    while not gather.advance(host.now()):
        while query := gather.next_query(host.now()):
            host.send(query)
        await sleep(host, TICK)
    return any(map(_is_aborted, gather.replies.values()))


def _is_aborted(reply: Reply) -> bool:
    return reply.verdict == VERDICT_ABORTED
