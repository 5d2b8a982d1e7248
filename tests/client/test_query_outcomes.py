"""Which members a query selects, and how their answers become outcomes."""

from types import SimpleNamespace

import pytest

from serfmp.client import ArgumentError, QueryAnswer, calls
from serfmp.client.query_outcomes import Outcomes
from serfmp.model.stats import AgentStats


def members(**statuses):
    return [
        SimpleNamespace(name=name, status=status, tags={"role": name.rstrip("0123456789")})
        for name, status in statuses.items()
    ]


FLEET = members(web10="alive", web2="alive", web3="failed", web4="left", webmail1="alive", old1="left")


@pytest.mark.parametrize(
    ("kind", "payload", "state", "output"),
    [
        ("response", b"", "ok", b""),
        ("response", b"failed", "ok", b"failed"),
        ("outcome", b"too-large", "ok", None),
        ("outcome", b"undelivered", "ok", None),
        ("outcome", b"failed exit status 1\noops", "failed", b"oops"),
        ("outcome", b"catch-all-failed exit status 1", "failed", b""),
        ("outcome", b"no-handler", "no-handler", b""),
        ("outcome", b"catch-all", "unknown", b""),
        ("outcome", b"lost", "unknown", b""),
        ("outcome", b"from-the-future \xff", "unknown", b""),
        ("failure", b"too-large", "failed", b""),
    ],
)
def test_the_first_final_answer_decides(kind, payload, state, output):
    outcomes = Outcomes(FLEET, "job", nodes="web2")
    for answer in ((kind, payload), ("response", b"later"), ("ack", b"handler")):
        outcomes.add(QueryAnswer(answer[0], "web2", answer[1]))
    assert [(one.state, one.output) for one in outcomes.result()] == [(state, output)]
    assert not outcomes.awaited


def test_failed_members_count_but_are_not_awaited():
    outcomes = Outcomes(FLEET, "job", tags={"role": "^web$"})
    assert [f"{one.node} {one.status}" for one in outcomes.result()] == ["web2 alive", "web3 failed", "web10 alive"]
    assert outcomes.awaited == {"web2", "web10"}
    assert list(outcomes.describe_omissions()) == ["Members that have left are not counted: web4"]
    assert Outcomes(FLEET, "job", nodes=["web4"]).result()[0].state == "unknown"


@pytest.mark.parametrize(("stats", "text"), [({"unlisted": "a 'b c'"}, ": b c"), ({"doubt_kind": "new"}, "started")])
def test_hosts_that_the_agent_may_not_list_are_mentioned(stats, text):
    stats = AgentStats({"serf": stats})
    (omission,) = Outcomes(members(a="alive"), "job", stats=stats).describe_omissions()
    assert text in omission
    assert not list(Outcomes(members(a="alive"), "job", nodes="a", stats=stats).describe_omissions())


def test_the_wait_follows_the_member_list():
    outcomes = Outcomes(FLEET, "job")
    outcomes.add(QueryAnswer("ack", "new1", b"handler"))
    outcomes.update_members(members(web10="leaving", web2="left", web3="alive"))
    assert outcomes.awaited == {"new1", "web3", "web10"}
    assert [one.status for one in outcomes.result()] == ["none", "left", "alive", "leaving", "none"]


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        ({"nodes": ["web2", "wbe10"]}, "unknown node 'wbe10'"),
        ({"nodes": ["web2", "webmail1"], "tags": {"role": "^web$"}}, "'webmail1' does not match"),
        ({"tags": {"role": "web"}}, "also matches 'webmail'"),
        ({"tags": {"role": "db"}}, "no member matches"),
        ({"tags": {"role": "old"}}, "have left"),
        ({"tags": {"role": "("}}, "invalid tag filter"),
    ],
)
def test_mistaken_filters_are_rejected(filters, error):
    with pytest.raises(ArgumentError, match=error):
        Outcomes(FLEET, "job", **filters)


@pytest.mark.parametrize("make", [calls.query, lambda *args, **keys: Outcomes(FLEET, *args, **keys).request])
def test_an_empty_list_of_nodes_is_rejected_because_it_would_select_all(make):
    assert make("job", nodes=()).record == make("job").record
    with pytest.raises(ArgumentError, match="omit `nodes` to select all"):
        make("job", nodes=[])
