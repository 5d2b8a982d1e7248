"""Finds out whether a rollout was aborted while this node could not be reached, as when its host was paused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from serfmp.rollout.messages import VERDICT_ABORTED, Reply, ShowRun, unpack_plan
from serfmp.rollout.node.run_host import RunHost
from serfmp.rollout.node.run_store import StoredRun
from serfmp.rollout.steps import TICK, Gather

PEERS_ASKED: Final = 8
"""Number of the other participants that are asked. An abort goes to all of them."""


def ask_about_abort(host: RunHost, run: StoredRun, done: Callable[[bool], None]) -> None:
    """Ask other participants about a run, and call `done(is_aborted)`. Silence counts as no abort.

    So does any other end: a rollout that has finished without this node still wants its release here.
    """
    peers = [name for name in unpack_plan(run.plan).participants if name != host.name]
    gather = Gather([ShowRun(run.id)], peers[:PEERS_ASKED], _is_aborted)

    def poll() -> None:
        if gather.advance(host.now()):
            done(any(map(_is_aborted, gather.replies.values())))
            return
        while query := gather.next_query(host.now()):
            host.send(query)
        host.call_later(TICK, poll)

    poll()


def _is_aborted(reply: Reply) -> bool:
    return reply.verdict == VERDICT_ABORTED
