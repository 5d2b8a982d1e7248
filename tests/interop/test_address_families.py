"""Agents of both kinds, bound to IPv4, to IPv6 or to all addresses, reach each other with datagrams.

Agents that have only TCP between them look healthy: probes fall back to it. But queries then stay unanswered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from serfmp.client import Client
from tests.harness.addresses import Endpoint

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.harness import Agent, Launcher, LoopbackAllocator

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
V4, V6 = "127.0.0.1", "::1"


@pytest.mark.parametrize(
    ("ours", "real"),
    [
        # What each binds, and what it advertises.
        (("::", V4), (V4, V4)),
        (("::", V6), (V6, V6)),
        (("0.0.0.0", V6), (V6, V6)),
        ((V4, V4), ("0.0.0.0", V4)),
        ((V6, V6), ("0.0.0.0", V6)),
        (("::", V4), ("::", V6)),
        (("0.0.0.0", V6), ("0.0.0.0", V4)),
    ],
)
def test_queries_are_answered_by_both(
    launch: Launcher, loopback: LoopbackAllocator, ours: tuple[str, str], real: tuple[str, str]
) -> None:
    def start(agent: Callable[..., Agent], name: str, bound: str, advertised: str, *join: str) -> tuple[Agent, str]:
        bind = loopback.endpoint(bound)
        address = str(Endpoint(advertised, bind.port))
        return agent(name, bind=bind, extra=[f"-advertise={address}"], join=join), address

    one, address = start(launch.serfmp, "ours", *ours)
    other, _address = start(launch.serf, "real", *real, address)
    for agent in (one, other):
        agent.wait_statuses({"ours": "alive", "real": "alive"}, DEADLINE_S)
        with Client(str(agent.options.rpc)) as client:
            answers = client.query("ping", timeout_s=DEADLINE_S, ack=True)
            acked = {answers.next_answer(DEADLINE_S).node for _ in range(2)}  # type: ignore[union-attr]
            assert acked == {"ours", "real"}
