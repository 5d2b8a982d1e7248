"""`/ready` when a cluster starts. `tests/manual/test_stale_views.py` has it for each state of a single agent."""

import pytest
from msgspec.structs import replace

from serfmp.wire.tags import encode_tags
from tests.harness import eventually
from tests.harness.discovery import DEADLINE_S, http_get
from tests.harness.scripted_member import ScriptedMember

pytestmark = [pytest.mark.integration, pytest.mark.linux]


class Replica:
    def __init__(self, launch, loopback, name, *flags, **options):
        self.metrics = loopback.endpoint()
        extra = ["-orchestration", "-state-dir=state", f"-metrics-addr={self.metrics}", *flags]
        self.agent = launch.serfmp(name, extra=extra, **options)

    def ask(self):
        return http_get(self.metrics, "/ready").body.decode().strip()

    def wait(self, text):
        eventually(lambda: self.ask() == text, DEADLINE_S, f"/ready says {text!r}")


def test_a_single_replica_that_is_its_own_seed_becomes_ready(launch, loopback):
    bind = loopback.endpoint()
    Replica(launch, loopback, "one", f"-retry-join={bind}", bind=bind).wait("ok")


def test_hosts_that_start_together_become_ready_once_they_have_met(launch, loopback):
    binds = [loopback.endpoint() for _ in range(2)]
    seeds = [f"-retry-join={bind}" for bind in binds]
    one = Replica(launch, loopback, "one", *seeds, bind=binds[0])
    one.wait("the agent has not joined its cluster")
    Replica(launch, loopback, "two", *seeds, bind=binds[1]).wait("ok")
    one.wait("ok")


def test_a_first_host_without_seeds_and_without_a_key_value_store_is_ready_immediately(launch, loopback):
    metrics = loopback.endpoint()
    agent = launch.serfmp("first", extra=[f"-metrics-addr={metrics}"])
    eventually(lambda: http_get(metrics, "/ready").status == 200, DEADLINE_S, "it is ready")
    assert agent.client().stats()["serf"]["doubt_kind"] == "new"


def test_a_ready_agent_stays_ready_while_it_cannot_compare_its_values_with_a_new_peer(launch, loopback):
    one = Replica(launch, loopback, "one", "-standalone")
    one.wait("ok")
    tags = one.agent.members()["one"].tags
    with ScriptedMember("mute", loopback.endpoint(), one.agent) as mute:
        mute.send(replace(mute.alive, incarnation=2, meta=encode_tags(tags)))
        eventually(lambda: "values_partial" in one.agent.client().stats()["serf"], DEADLINE_S, "it may lack values")
        assert one.ask() == "ok"
