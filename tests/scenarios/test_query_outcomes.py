"""Outcomes stay true under loss, duplicates, restarts and partitions.

The cores, the workers' tallies and the client's verdicts are real. Time, the network and the scripts are simulated.
"""

from collections import Counter, defaultdict
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from serfmp.client import QueryAnswer
from serfmp.client.query_outcomes import Outcomes
from serfmp.config.handlers import parse_handlers
from serfmp.detector.effects import AskProcess, QueryProgress
from serfmp.events.handlers.invocation import create_cause, create_invocation
from serfmp.events.handlers.query_tally import QueryTally
from serfmp.model.events import QueryReceived
from serfmp.model.questions import Responders
from serfmp.model.requests import QueryRequest
from tests.harness.tiers import long_after
from tests.simulator.cluster import Cluster
from tests.simulator.network import Conditions

HANDLERS = ["query:job=true"] * 3 + ["query:job=false", "true", "query=false"]
TIMEOUT = 30.0
GOSSIP_TIME = 6.0
"""Seconds after which no query is gossiped any more. Until then, any query can reach a restarted agent again."""


class Fleet(Cluster):
    def __init__(self, seed):
        super().__init__(seed)
        self.rng, self.numbers = Random(seed), count()
        self.asker, *self.others = self.add_joined(6)
        assert self.run_until(self.is_whole, 60)
        self.specs = {name: parse_handlers(self.rng.sample(HANDLERS, self.rng.randrange(4))) for name in self.hosts}
        self.queues = {name: {} for name in self.hosts}
        self.tallies = {name: QueryTally(queue) for name, queue in self.queues.items()}
        self.deliveries, self.ended = Counter(), defaultdict(list)
        self.outcomes = Outcomes([SimpleNamespace(name=name, status="alive") for name in self.hosts], "job")
        self.on_event = self.queue_runs

    def ask(self):
        self.request(self.asker, QueryRequest("job", b"", (), {}, True, 0, TIMEOUT, outcomes=True))
        self.run(TIMEOUT + 1)
        return {one.node: one.state for one in self.outcomes.result()}

    def perform(self, host, effect):
        if isinstance(effect, AskProcess):
            found, core = Responders(bool(self.specs[host.name]), False), host.core
            self.scheduler.after(
                0.01, lambda: host.handle_input(lambda _: core.process_answered(effect, found, host.now), core)
            )
        elif isinstance(effect, QueryProgress) and effect.node:
            self.outcomes.add(QueryAnswer(effect.kind, effect.node, effect.payload))
        else:
            super().perform(host, effect)

    def queue_runs(self, host, consumer, event):
        if consumer == "rpc" and isinstance(event, QueryReceived):
            self.deliveries[host.name] += 1
            cause = create_cause(event, self.specs[host.name], responds=True)
            for spec, number in zip(self.specs[host.name], self.numbers, strict=False):
                self.queues[host.name][number] = create_invocation(number, spec, event, cause)
                self.scheduler.after(self.rng.uniform(0, 8), lambda number=number: self.end_run(host, number))

    def end_run(self, host, number):
        if run := self.queues[host.name].pop(number, None):
            self.ended[host.name].append(run.spec)
            tally = self.tallies[host.name]
            request = tally.add_success(run, b"") if run.spec.command == "true" else tally.add_failure(run, b"no")
            if request:  # it dies with its worker
                self.scheduler.after(1, lambda: self.tallies[host.name] is tally and self.request(host, request))

    def restart_worker(self, host):
        self.tallies[host.name] = QueryTally(self.queues[host.name])

    def restart_agent(self, host):
        self.crash(host)
        self.queues[host.name].clear()
        self.restart_worker(host)
        self.replace_agent(host)
        self.join(host, self.asker)

    def isolate(self, host):
        self.network.partition([host.name], self.hosts.keys() - {host.name})
        self.scheduler.after(self.rng.uniform(0, 10), self.network.heal)

    def plan(self, fault, hosts, earliest, latest):
        host = self.rng.choice(hosts)
        self.scheduler.after(self.rng.uniform(earliest, latest), lambda: fault(host))

    def true_state(self, node):
        named = [spec for spec in self.specs[node] if spec.names_query("job")]
        if not self.specs[node]:
            return "no-handler"
        if any(spec.command == "false" and spec in self.ended[node] for spec in named or self.specs[node]):
            return "failed"
        return "ok" if named and set(named) <= set(self.ended[node]) else "unknown"


@pytest.mark.parametrize("seed", long_after(3, range(80)))
def test_an_outcome_is_true_or_unknown_and_no_handler_runs_twice(seed):
    fleet = Fleet(seed)
    fleet.network.conditions = Conditions(loss=0.15, duplicate=0.2, straggle=0.2, latest=1.0)
    for fault in (*[fleet.restart_worker] * 10, fleet.kill, fleet.kill, fleet.restart_gossip, fleet.isolate):
        fleet.plan(fault, fleet.running, 0, fleet.rng.choice((0.01, 8, 8)))
    fleet.plan(fleet.restart_agent, fleet.others, GOSSIP_TIME, 10)
    for fault in (fleet.kill, fleet.restart_gossip):
        fleet.plan(fault, [fleet.asker], 10, 20)
    for node, state in fleet.ask().items():
        assert state in {fleet.true_state(node), "unknown"}, node
    assert set(fleet.deliveries.values()) == {1}


@pytest.mark.parametrize("seed", long_after(2, range(15)))
def test_every_outcome_arrives_despite_packet_loss(seed):
    fleet = Fleet(seed)
    fleet.network.conditions = Conditions(loss=0.05, duplicate=0.2, latest=1.0)
    assert fleet.ask() == {node: fleet.true_state(node) for node in fleet.hosts}


def test_a_host_that_joins_a_lone_agent_later_does_not_get_its_query():
    cluster = Cluster(1)
    lone, late = cluster.add("lone"), cluster.add("late")
    for name in ("plain", "outcomes"):
        cluster.request(lone, QueryRequest(name, b"", (), {}, True, 0, TIMEOUT, outcomes=name == "outcomes"))
    cluster.run(GOSSIP_TIME)
    cluster.join(late, lone)
    cluster.run(TIMEOUT)
    assert [event.name for event in late.events["rpc"] if isinstance(event, QueryReceived)] == ["plain"]


def test_a_query_that_expired_during_a_restart_of_the_detector_is_not_reported_as_unsent():
    cluster = Cluster(1)
    host, request = cluster.add("one"), QueryRequest("job", b"", (), {}, True, 0, 1.0, outcomes=True)
    number = cluster.request(host, request)
    cluster.kill(host)
    cluster.run(2)
    cluster.request(host, request, number)
    assert (host.answers[number].value, host.answers[number].error) == (None, "")
