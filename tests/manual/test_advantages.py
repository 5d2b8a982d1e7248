"""Real agents have the advantages over Serf that the README and the list of deviations claim.

The simulator runs the core without its processes, so it misses a mechanism that breaks between them. These tests
measure no time. They set the timer that Serf would wait for to an hour, so that only our mechanism can pass them.
"""

import contextlib
import json
import socket

import pytest
from msgspec.structs import replace

from serfmp.client import Client
from serfmp.wire.messages import Alive, Dead, IndirectPing, Nack, Ping, Suspect
from tests.harness import AnswerRecord, eventually
from tests.harness.cluster import find_failed, wait_alive, wait_status
from tests.harness.files import lines
from tests.harness.invented_members import send_gossip
from tests.harness.scripted_member import ScriptedMember

pytestmark = [pytest.mark.integration, pytest.mark.smoke]

FAST_PROBES = {"probe_interval": "200ms", "probe_timeout": "100ms"}
NO_TICKS = {"probe_interval": "1h", "gossip_interval": "1h"}
LONG_SUSPICION = {"suspicion_mult": 100, "suspicion_max_timeout_mult": 100}
"""At least 100 probe intervals: with those of a second, longer than any deadline here."""


@pytest.fixture
def start(launch, tmp_path):
    """Provide a function that starts an agent without periodic state exchanges and reconnects."""

    def start(name, settings=(), **options):
        file = tmp_path / f"{name}.json"
        file.write_text(json.dumps({"push_pull_interval": "24h", "reconnect_interval": "1h", **dict(settings)}))
        return launch.serfmp(name, extra=[f"-config-file={file}"], **options)

    return start


@pytest.fixture
def add_member(loopback):
    with contextlib.ExitStack() as stack:
        yield lambda name, agent: stack.enter_context(
            ScriptedMember(name, loopback.endpoint(loopback.address()), agent)
        )


def start_cluster(start, size, settings):
    agents = []
    for number in range(size):
        agents.append(start(f"n{number}", settings, join=agents))
    wait_alive(agents)
    return agents


def findings(agent, node):
    with Client(str(agent.options.rpc)) as client:
        return [entry.finding for entry in client.why(node).entries]


def wait_finding(agent, node, finding):
    eventually(lambda: finding in findings(agent, node), 60, f"{agent.node} has noted {finding} for {node}")


# --- the README's table -----------------------------------------------------------------------------------------------


def test_a_hung_handler_delays_neither_other_handlers_nor_queries_nor_probes(start, add_member, tmp_path):
    hung, ran = tmp_path / "hung", tmp_path / "ran"
    handlers = [f"user=echo >> {hung}; exec sleep 3600", f"user=cat >> {ran}", "query=echo yes"]
    agent = start("one", FAST_PROBES, handlers=handlers)
    for number in range(20):
        agent.event("deploy", b"%d" % number)
    eventually(lambda: hung.exists() and lines(ran) == list(map(str, range(20))), 60, "the other handler got all")
    query = agent.connect().query("ready", timeout_s=60)
    query.wait_for(lambda record: record == AnswerRecord("response", "one", b"yes\n"), 60, "the response")
    peer = add_member("peer", agent)
    eventually(lambda: len(peer.received(Ping)) >= 3, 60, "the agent keeps probing")
    assert hung.read_text() == "\n"


@pytest.mark.parametrize("count", [1, 500])
def test_events_arrive_without_a_gossip_tick(start, count):
    sender, receiver = start_cluster(start, 2, NO_TICKS)
    stream, payloads = receiver.stream("user"), {b"%d" % number for number in range(count)}
    for payload in payloads:
        sender.event("deploy", payload)
    eventually(lambda: dict(stream.user_events).keys() == payloads, 60, "all events have arrived")


@pytest.mark.linux
@pytest.mark.parametrize("size", [2, 3])
def test_a_crash_is_reported_before_the_suspicion_ends(start, size):
    *others, victim = start_cluster(start, size, LONG_SUSPICION)
    victim.kill()
    wait_status(others, victim.node, "failed")
    assert any("refused" in findings(agent, victim.node) for agent in others)


@pytest.mark.linux
def test_a_silent_agent_stays_a_suspect_until_it_crashes(start):
    watcher, victim = start_cluster(start, 2, LONG_SUSPICION)
    victim.pause_tree()
    wait_finding(watcher, victim.node, "suspected")
    assert "refused" not in findings(watcher, victim.node)
    victim.kill()
    wait_status([watcher], victim.node, "failed")


def test_a_silent_member_fails_after_the_suspicion(start, add_member):
    agent = start("one", FAST_PROBES)
    add_member("peer", agent).is_silent = True
    wait_status([agent], "peer", "failed")
    assert findings(agent, "peer").index("suspected") < findings(agent, "peer").index("expired")
    assert "refused" not in findings(agent, "peer")


# --- failure detection ------------------------------------------------------------------------------------------------


def test_a_helper_sends_its_nack_before_the_round_of_the_prober_ends(start, add_member):
    agent = start("one", {"probe_interval": "3600s", "probe_timeout": "3599.5s"})
    prober, target = add_member("prober", agent), add_member("target", agent)
    target.is_silent = True
    prober.send(IndirectPing(7, target.alive.address, target.alive.port, "target", True))
    eventually(lambda: prober.received(Nack) == [Nack(7)], 60, "the nack")


def test_a_suspect_is_reminded_and_survives_if_it_answers_the_final_check(start, add_member):
    agent = start("one", {"probe_timeout": "900ms", "suspicion_mult": 1})
    peer = add_member("peer", agent)
    peer.send(Suspect(1, "peer", "accuser"))
    wait_finding(agent, "peer", "check-answered")
    assert [Suspect(1, "peer", "one")] in peer.packets
    assert find_failed(agent) == []


def test_an_agent_whose_probes_all_fail_keeps_its_accusations_to_itself(start, add_member):
    agent = start("one", FAST_PROBES | LONG_SUSPICION)
    peers = [add_member(name, agent) for name in ("a", "b", "c")]
    for peer in peers:
        peer.is_silent = True
    for peer in peers:
        wait_finding(agent, peer.name, "suspected")
    agent.wait_log("not broadcasting suspicions", 60)
    assert len({message.node for peer in peers for message in peer.received(Suspect) if message.node != peer.name}) < 3


def test_state_is_exchanged_after_packets_were_lost(start, add_member):
    agent = start("one", FAST_PROBES | LONG_SUSPICION)
    peer = add_member("peer", agent)
    peer.is_silent = True
    wait_finding(agent, "peer", "suspected")
    peer.send(replace(peer.alive, incarnation=2))
    peer.is_silent = False
    agent.wait_log("Initiating push/pull sync with: peer", 60)


def test_pings_repeat_a_change_after_its_gossip_has_ended(start, add_member):
    agent = start("one", FAST_PROBES | LONG_SUSPICION | {"gossip_interval": "5ms"})
    peer = add_member("peer", agent)
    agent.set_tags({"role": "changed"})

    def count_repeats():
        in_pings = [message for first, *rest in list(peer.packets) if isinstance(first, Ping) for message in rest]
        return sum(isinstance(message, Alive) and b"changed" in message.meta for message in in_pings)

    eventually(lambda: count_repeats() >= 2, 60, "two pings carry the change")


def test_a_failed_member_is_told_of_its_failure_and_of_no_other_member(start, add_member):
    agent = start("one", FAST_PROBES | LONG_SUSPICION)
    peer = add_member("peer", agent)
    peer.is_silent = True
    peer.send(Dead(1, "peer", "accuser"))
    wait_status([agent], "peer", "failed")
    add_member("newcomer", agent)
    peer.packets.clear()
    eventually(lambda: len(peer.received(Suspect | Dead)) >= 10, 60, "the accusation is repeated")
    assert "newcomer" not in {message.node for message in peer.received(Alive)}


def test_a_forged_incarnation_is_ignored_and_a_self_signed_death_is_a_leave(start, add_member):
    agent = start("one", NO_TICKS)
    peer = add_member("peer", agent)
    add_member("victim", agent)
    peer.send(Dead(2**20, "victim", "peer"), Dead(1, "peer", "peer"))
    agent.wait_statuses({"one": "alive", "victim": "alive", "peer": "left"}, 60)


# --- joining and returning --------------------------------------------------------------------------------------------


def test_a_newcomer_learns_of_an_earlier_failure(start, add_member):
    agent = start("one", NO_TICKS)
    add_member("peer", agent).send(Dead(1, "peer", "accuser"))
    wait_status([agent], "peer", "failed")
    newcomer = start("two", NO_TICKS, join=[agent])
    wait_status([newcomer], "peer", "failed")
    assert find_failed(newcomer) == []


def test_a_member_returns_at_another_address(start):
    # Serf would wait until it forgets the member, which happens between two probes.
    watcher, mover = start_cluster(start, 2, NO_TICKS)
    mover.kill()
    send_gossip(watcher, [Dead(100, mover.node, "accuser")])
    wait_status([watcher], mover.node, "failed")
    wait_alive([watcher, start(mover.node, FAST_PROBES, join=[watcher])])


def test_a_lone_agent_finds_a_member_that_has_left_and_returns_without_a_seed(start):
    seed, agent = start_cluster(start, 2, FAST_PROBES)
    seed.leave()
    seed.wait_exit(60)
    wait_status([agent], seed.node, "left")
    wait_alive([agent, start(seed.node, bind=seed.bind)])


def test_a_stranger_at_the_address_of_a_failed_member_is_not_joined(start):
    agent, victim = start_cluster(start, 2, FAST_PROBES | {"reconnect_interval": "200ms"})
    victim.kill()
    wait_status([agent], victim.node, "failed")
    stranger = start("stranger", bind=victim.bind)
    stranger.wait_log("ping for unexpected node", 60)
    assert stranger.statuses() == {"stranger": "alive"}


def test_silent_seeds_do_not_delay_a_join(start, loopback):
    seed = start("seed")
    silent = [loopback.endpoint(loopback.address()) for _ in range(4)]
    with contextlib.ExitStack() as stack:
        for endpoint in silent:
            stack.enter_context(socket.create_server((endpoint.host, endpoint.port)))
        # One after another, they would take 30 s each.
        client = start("one", FAST_PROBES, profile="wan").client()
        client.send("join", {"Existing": [*map(str, silent), str(seed.bind)], "Replay": False})
        wait_status([seed], "one", "alive")


def test_a_name_conflict_without_votes_stops_neither_agent(start):
    first = start("twin", {"gossip_interval": "50ms"})
    second = start("twin", {"gossip_interval": "50ms"}, join=[first])
    for agent in (first, second):
        agent.wait_log("no votes in name conflict resolution", 60)
        assert agent.statuses() == {"twin": "alive"}


def test_a_member_of_the_snapshot_is_found_when_it_starts_later(start, tmp_path):
    snapshot = tmp_path / "snapshot"
    agent = start("one", {"snapshot_path": str(snapshot)})
    late = start("late", join=[agent])
    eventually(lambda: "alive: late" in snapshot.read_text(), 60, "the snapshot has the member")
    agent.kill()
    late.kill()
    agent = start("one", {"snapshot_path": str(snapshot)}, bind=agent.bind)
    agent.wait_log("Failed to re-join", 60)
    wait_alive([agent, start("late", bind=late.bind)])
