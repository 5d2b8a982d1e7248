"""What `doctor` concludes from the answers of members and seeds (docs/guides/troubleshooting.md)."""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from serfmp.config.settings import AgentConfig
from serfmp.doctor import gossip, seeds
from serfmp.doctor.cluster import Subject, diagnose_cluster, diagnose_keys
from serfmp.errors import UserError
from serfmp.model.stats import AgentStats
from serfmp.wire.crypto import Keyring
from serfmp.wire.messages import ErrorReply, encode
from serfmp.wire.packet import PacketFormat
from tests.client.scripted_agent import Refusal
from tests.doctor.scripted_peers import ScriptedPeer, create_member


@pytest.fixture
def peers(loopback, monkeypatch):
    """Provide the ports of the members `own`, `a` and `b`, which list each other and have a minute to answer."""
    monkeypatch.setattr(gossip, "PING_S", 60.0)
    monkeypatch.setattr(gossip, "STREAM_S", 60.0)
    with ExitStack() as cleanup:
        peers = []
        for name in "own", "a", "b":
            place = loopback.endpoint(loopback.address())
            peers.append(cleanup.enter_context(ScriptedPeer(name, place.host, place.port)))
        for peer in peers:
            peer.list(*(one.member for one in peers))
        yield peers


@pytest.fixture
def closed(loopback):
    return str(loopback.endpoint(loopback.address()))


def locate(peer):
    return f"{peer.member.address}:{peer.member.port}"


def examine(own, *others, limit=16, encrypted=False):
    subject = Subject(own.member, (own.member, *others), encrypted, None)
    return {one.check: one for one in diagnose_cluster(subject, None, limit, "", "")}


def summarize(*findings):
    return [f"{one.status.value}: {one.seen}" for one in findings]


def test_a_healthy_cluster_passes_each_check_of_the_ports(peers):
    own, a, b = peers
    findings = examine(own, a.member, b.member)
    checks = ["addresses", "own ports", "failed members", "udp", "tcp", "udp back", "mtu", "name clash"]
    assert [findings[check].status.value for check in checks] == ["ok"] * len(checks)
    assert (findings["udp"].tried, findings["udp"].seen) == ("pinged 2 members by UDP", "all answered")
    limited = examine(own, b.member, a.member, limit=1)["udp"]
    assert (limited.tried, limited.seen) == ("pinged a by UDP", "it answered")


def test_members_that_reject_a_connection_point_to_the_key(peers):
    own, a, b = peers
    a.answer = b""
    b.send(encode(ErrorReply("no")))
    findings = examine(own, a.member, b.member)
    assert summarize(findings["tcp"], findings["name clash"]) == [
        "error: a: it accepted the connection, then closed it without responding; b: it rejected the request: no",
        "skipped: could not fetch any member list",
    ]
    assert findings["tcp"].advice.count("has a different key or label") == 1


def test_a_member_list_reveals_a_namesake_or_that_gossip_does_not_arrive(peers):
    own, a, b = peers
    a.list(a.member)
    assert summarize(examine(own, a.member, b.member)["name clash"]) == ["warning: missing from the member lists of a"]
    b.list(replace(a.member, name="own"))
    assert summarize(examine(own, a.member, b.member)["name clash"]) == [f"error: b: lists it at {locate(a)}"]


def test_a_failed_member_that_answers_the_doctor_is_an_error(peers):
    own, a, b = peers
    findings = examine(own, replace(a.member, status="failed"), replace(b.member, status="failed"), limit=1)
    assert summarize(findings["failed members"], findings["ports"]) == [
        "error: a: answers",
        "skipped: no other members are alive",
    ]
    assert findings["ports"].advice.startswith("2 members failed")


def test_silence_is_a_warning_for_a_failed_member_and_an_error_for_a_live_one(peers, monkeypatch):
    monkeypatch.setattr(gossip, "PING_S", 0.0)
    own, a, b = peers
    own.mtu = a.mtu = b.mtu = 0
    findings = examine(own, a.member, replace(b.member, status="failed"))
    seen = [
        text.partition(" after")[0]
        for text in summarize(*map(findings.get, ["own ports", "udp", "failed members", "mtu"]))
    ]
    assert seen == [
        "error: UDP: timed out",
        "error: a: timed out",
        "warning: b: timed out",
        "skipped: no members are reachable",
    ]


@pytest.mark.parametrize(
    ("keys", "nodes", "text"),
    [
        ({"k": 1}, 1, "ok: the only node has 1 key"),
        ({"k": 3}, 3, "ok: all 3 nodes have the same key"),
        ({"k": 3, "l": 3}, 3, "ok: all 3 nodes have the same 2 keys"),
        ({"k": 3, "l": 2}, 3, "warning: 1 of 2 keys is missing on some nodes"),
    ],
)
def test_a_key_that_some_nodes_lack_is_an_unfinished_rotation(scripted, keys, nodes, text):
    scripted.answers["list-keys"] = {"Keys": keys, "NumNodes": nodes, "NumResp": nodes}
    with scripted.connect() as client:
        assert summarize(diagnose_keys(Subject(create_member("own"), (), True, None), client)) == [text]


def test_without_the_keys_no_port_is_tried_but_failed_members_are_named(scripted, monkeypatch, peers):
    monkeypatch.delenv("SERFMP_ENCRYPT_KEY", raising=False)
    scripted.answers["list-keys"] = Refusal("1/2 nodes reported failure", {"Messages": {"b": "broken"}, "NumErr": 1})
    own, failed = peers[0].member, replace(peers[1].member, status="failed")
    with scripted.connect() as client:
        findings = diagnose_cluster(Subject(own, (own, failed), True, None), client, 16, "", "")
    assert summarize(*findings[2:]) == [
        "skipped: gossip is encrypted, but no keyring file was specified: set -keyring-file",
        "warning: a: failed",
        "error: 1/2 nodes reported failure (b: broken)",
    ]


# --- seeds ------------------------------------------------------------------------------------------------------------


def examine_seeds(own, addresses, *others, encrypted=False, **stats):
    subject = Subject(own.member, (own.member, *others), encrypted, {"retry_join": addresses, "bind": locate(own)})
    return summarize(*seeds.diagnose_seeds(subject, AgentStats({"serf": stats}), "", ""))


def test_a_joined_agent_needs_no_seed_and_is_not_its_own(peers, closed):
    own, a, b = peers
    assert examine_seeds(own, [locate(own)], a.member) == []
    assert examine_seeds(own, [locate(own), locate(a)], a.member) == ["ok: it answered"]
    assert examine_seeds(own, [closed, locate(a)], a.member) == [f"warning: {closed}: connection refused"]
    b.list(b.member)
    expected = f"warning: {locate(b)}: responds, but does not list this agent, so it may be in another cluster"
    assert examine_seeds(own, [locate(b)], a.member) == [expected]


def test_an_agent_that_is_alone_despite_seeds_or_after_a_failed_join_is_an_error(peers):
    own, a, _ = peers
    assert examine_seeds(own, []) == []
    assert examine_seeds(own, [], join_error="no\n route") == [
        "error: this agent is alone\nthe agent's last join error: no route"
    ]
    expected = f"error: this agent is alone; {locate(a)}: responds, but this agent has not joined it"
    assert examine_seeds(own, [locate(a)]) == [expected]


def test_a_seed_with_another_key_or_label_is_an_error_even_for_a_joined_agent(peers):
    own, a, b = peers
    b.send(encode(ErrorReply("no")), PacketFormat(Keyring([bytes(32)])))
    assert examine_seeds(own, [locate(b)], a.member)[0].startswith(f"error: {locate(b)}: key mismatch")
    b.answer = b""
    assert examine_seeds(own, [locate(b)], a.member)[0].startswith(f"error: {locate(b)}: probably a different label")
    assert examine_seeds(own, [locate(b)], a.member, encrypted=True)[0].startswith("skipped: they accept connections")


def test_the_command_of_a_running_agent_is_not_run_again(peers):
    own, a, b = peers
    assert examine_seeds(own, ["exec:./find"], a.member, exec_seeds=locate(b)) == ["ok: it answered"]
    assert examine_seeds(own, ["exec:./find"], a.member, exec_error="boom")[0].endswith("no seeds: boom")
    assert examine_seeds(own, ["exec:./find"], a.member)[0].endswith("no seeds: the command is still running")


@pytest.mark.parametrize(
    ("statuses", "stats", "lost"),
    [(["failed"], {"unreached": "far"}, ["0, far"]), (["failed", "alive"], {}, []), (["left"], {}, [])],
)
def test_solitude_is_an_error_only_if_the_others_did_not_leave(statuses, stats, lost):
    members = [create_member(str(number), status=status) for number, status in enumerate(statuses)]
    findings = seeds.diagnose_solitude(
        Subject(create_member("own"), tuple(members), False, None), AgentStats({"serf": stats})
    )
    assert summarize(*findings) == [f"error: this agent is alone, and has lost contact with {one}" for one in lost]


@pytest.mark.parametrize(("status", "count"), [("alive", 1), ("failed", 0)])
def test_a_missing_member_is_named_unless_the_agent_is_alone(status, count):
    subject = Subject(create_member("own"), (create_member("peer", status=status),), False, None)
    findings = seeds.diagnose_missing(subject, AgentStats({"serf": {"missing_members": "'web 3'"}}))
    assert [finding.advice.endswith("force-leave -prune 'web 3'") for finding in findings] == [True] * count


def configure(own, *addresses, name="new"):
    return AgentConfig(name, bind_host=own.member.address, bind_port=own.member.port, retry_join=addresses)


def test_one_configured_seed_that_answers_suffices(peers, closed):
    own, a, b = peers
    lists = [], [locate(a), locate(b)], [closed, locate(a)], [closed]
    statuses = [[one.status.value for one in seeds.diagnose_configured_seeds(configure(own, *some))] for some in lists]
    assert statuses == [[], ["ok"], ["warning"], ["error"]]


def test_init_prefers_seeds_that_answer_and_stops_only_if_a_join_can_never_succeed(peers, closed):
    own, a, b = peers
    b.answer = b""
    endpoints, own_seeds = seeds.preview_join(configure(own, closed, locate(own), locate(b), locate(a)))
    assert ([f"{host}:{port}" for host, port in endpoints], own_seeds) == (
        [locate(a), closed, locate(b)],
        {own.member.address},
    )
    with pytest.raises(UserError, match="give both agents the same -label"):
        seeds.preview_join(configure(own, closed, locate(b)))
    with pytest.raises(UserError, match=f"the member at {locate(b)} is also named 'b'"):
        seeds.preview_join(configure(own, locate(a), name="b"))
