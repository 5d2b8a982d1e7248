"""Memory of an agent with 10,000 members, at rest and with the traffic of a busy cluster."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Collection
from functools import partial

from scripts.bench.bench import Bench
from serfmp.wire.messages import Alive, Dead, Message, Suspect
from serfmp.wire.tags import encode_tags
from tests.harness import Agent
from tests.harness.invented_members import PORT, VERSIONS, address, fill, name, send_gossip
from tests.harness.load import EventLoad, Repeater
from tests.harness.resources import pss_mb


def measure(bench: Bench) -> None:
    """Put an agent of each kind into one cluster with invented members, so that both get the same traffic."""
    table, count, seconds = bench.table(), bench.choose(10_000, short=60), bench.choose(20, short=2)
    agents = {kind: bench.start(kind, f"node-{number}") for number, kind in enumerate(bench.kinds)}
    for kind, agent in agents.items():
        bench.log(f"{kind}: adding {count:,} members")
        fill(agent, count)
    time.sleep(bench.choose(3, short=0))
    for kind, agent in agents.items():
        table.add(f"memory with {count:,} members, MiB", kind, pss_mb(agent.pid))
    first, second = agents.values()
    second.join(first)
    bench.log("traffic")
    with contextlib.ExitStack() as stack:
        stack.enter_context(Repeater(10, _make_churn(agents.values(), count)))
        stack.enter_context(EventLoad(dict.fromkeys(agents.values(), 10)))
        for agent in agents.values():
            agent.stream("*")
            stack.enter_context(Repeater(1, partial(agent.connect().call, "members")))
        time.sleep(seconds)
    for kind, agent in agents.items():
        table.add(f"… after {seconds} s of traffic, MiB", kind, pss_mb(agent.pid))


def _make_churn(agents: Collection[Agent], count: int) -> Callable[[], None]:
    """Return a function that revives one member, lets an earlier one refute a suspicion, and a third leave or fail."""
    turns = itertools.count()

    def alive(number: int, incarnation: int) -> Alive:
        tags = encode_tags({"role": "web", "dc": "east", "version": f"{number}"})
        return Alive(incarnation, name(number), address(number), PORT, tags, VERSIONS)

    def churn() -> None:
        turn = next(turns)
        new, suspect, gone = ((turn - age) % (count - 1) for age in (0, 10, 30))
        messages: list[Message] = [alive(new, 2 + turn)]
        messages += [Suspect(2 + turn, name(suspect), name(new)), alive(suspect, 3 + turn)]
        messages.append(Dead(2 + turn, name(gone), name(gone if turn % 2 else new)))
        for agent in agents:
            send_gossip(agent, messages)

    return churn
