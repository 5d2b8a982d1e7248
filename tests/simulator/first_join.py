"""Checks that the first host to join a lone agent gets that agent's old user events only with `-replay`.

A lone agent has no peer to gossip to, so its events are still queued when the host joins. The other simulations miss
this case, because all their hosts join before the first event is sent.
"""

from __future__ import annotations

from random import Random
from typing import Final

from serfmp.model.core_config import Profile
from serfmp.model.events import Event, QueryReceived
from serfmp.model.requests import QueryRequest
from tests.simulator.cluster import Cluster
from tests.simulator.host import SimulatedHost
from tests.simulator.invariants import BrokenError
from tests.simulator.network import Conditions

AGES: Final = (2.0, 8.0, 30.0)
"""Delays to try, in seconds, between sending a user event and adding a host.

At 2 and 8 seconds, the event is still recent enough for a restarted process to resend it.
"""
QUERY_TIMEOUT: Final = 0.5
WATCHED: Final = 3.0
"""Seconds to watch the new host after it joins: long enough for the gossip queues to empty."""


def check_first_join(seed: int, profile: Profile, conditions: Conditions) -> None:
    """Check that a joining host gets no expired query, and gets old events if and only if it uses -replay."""
    rng = Random(f"first join {seed}")
    cluster = Cluster(seed, profile)
    lone = _start_lone_agent(cluster, is_survivor=rng.random() < 0.5)
    cluster.send_event(lone, "old")
    cluster.request(lone, QueryRequest("old", b"", (), {}, ack=False, relay_factor=0, timeout=QUERY_TIMEOUT))
    cluster.run(rng.choice(AGES))
    if rng.random() < 0.5:
        rng.choice((cluster.kill, cluster.restart_gossip))(lone)
        cluster.run(0.1)

    def refuse_query(host: SimulatedHost, _consumer: str, event: Event) -> None:
        if host is not lone and isinstance(event, QueryReceived):
            raise BrokenError("First join: the new host got a query that had expired")

    cluster.on_event = refuse_query
    cluster.network.conditions = conditions
    new, replay = cluster.add("new"), rng.random() < 0.3
    number = cluster.join(new, lone, replay=replay)
    cluster.run_until(lambda: number in new.answers, 2 * profile.stream_timeout)
    if new.answers[number].error:  # the host may be a member all the same, and then gets events like any other
        return
    cluster.run(WATCHED)
    if bool(new.user_events()) != replay:
        text = "missed an old event despite -replay" if replay else "got an old event without -replay"
        raise BrokenError(f"First join: the new host {text}")


def _start_lone_agent(cluster: Cluster, *, is_survivor: bool) -> SimulatedHost:
    """Return an agent without peers. With `is_survivor`, it had one peer, which left."""
    lone, *others = cluster.add_joined(1 + is_survivor)
    for other in others:
        cluster.run(1)
        cluster.leave(other)
        cluster.run(5)
        cluster.crash(other)
    return lone
