"""The plan of a rollout: which members, how many at once, and what is refused."""

from random import Random

import pytest

from serfmp.errors import UserError
from serfmp.rollout.cluster import KnownMember
from serfmp.rollout.messages import TARGETS_LIMIT
from serfmp.rollout.planning import RolloutOptions, check_skip, find_newcomers, make_plan


def member(name, status="alive", **tags):
    return KnownMember(name=name, status=status, tags={**tags, "serfmp": "1"})


MEMBERS = [
    member("web2", role="web"),
    member("web10", role="web"),
    member("web1", role="web"),
    member("old-web2", role="webmail"),
    member("db", role="db"),
    member("gone", "left", role="web"),
]


def plan(members=MEMBERS, name="deploy", payload=b"", **options):
    return make_plan("0123abcd", name, payload, RolloutOptions(**options), members, "db", 0.0)


@pytest.mark.parametrize(
    ("options", "targets"),
    [
        ({}, "db old-web2 web1 web10 web2"),
        ({"tags": {"role": "web"}}, "web1 web10 web2"),
        ({"nodes": ["web1|web2"]}, "web1 web2"),
        ({"nodes": ["db", "web."]}, "db web1 web2"),
        ({"nodes": "web1"}, "web1"),
        ({"nodes": ["web1", "go.*"]}, "web1"),
        ({"nodes": ["web1", "gone", "pruned"], "skip": ["gone", "pruned"]}, "web1"),
        ({"tags": {"role": "web|db"}, "skip": ["web10"]}, "db web1 web2"),
    ],
)
def test_filters_match_whole_values_and_targets_are_in_the_order_of_names(options, targets):
    assert plan(**options).targets == tuple(targets.split())


@pytest.mark.parametrize("flag", ["restart", "reboot"])
def test_the_agent_of_the_command_is_the_last_one_to_end(flag):
    assert plan(skip=["old-web2"], **{flag: True}).targets == ("web1", "web10", "web2", "db")


@pytest.mark.parametrize(
    ("given", "parallel", "canary", "failures"), [("1%", 1, 1, 0), ("50%", 2, 2, 2), ("100%", 5, 5, 5), (9, 5, 5, 5)]
)
def test_a_share_is_rounded_down_but_a_window_never_to_zero(given, parallel, canary, failures):
    made = plan(parallel=given, canary=given, max_failures=given)
    assert (made.parallel, made.canary, made.max_failures) == (parallel, canary, failures)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"parallel": 0}, "Invalid -parallel: '0'"),
        ({"parallel": "101%"}, "Invalid -parallel"),
        ({"canary": "-1"}, "Invalid -canary"),
        ({"max_failures": "1.5"}, "Invalid -max-failures"),
        ({"timeout": 0}, "Invalid -timeout"),
        ({"drain": float("nan")}, "Invalid -drain"),
        ({"gate": -1}, "Invalid -gate"),
        ({"reboot": True, "gate": 0}, "-reboot requires the health gate"),
        ({"nodes": ["web1", "wbe2"]}, r"'wbe2' does not match .* any member \(did you mean web2\?\)"),
        (
            {"nodes": ["web1|gone"]},
            "specifies members that are down or have left: gone; wait for them, or add -skip=gone",
        ),
        ({"nodes": ["a)|(.*"]}, "not a valid RE2 expression"),
        ({"tags": {"role": "we"}}, "No live member matches"),
        ({"members": MEMBERS[-1:]}, "All matching members have failed or left: gone; start one of them first"),
        ({"payload": bytes(513)}, "513 bytes, but the limit is 512"),
        ({"name": "_serf_ping"}, "Invalid name"),
        ({"name": ""}, "Invalid name"),
        ({"service": "web"}, "Unknown service 'web'; no member has any services"),
        ({"pause": True}, "add -canary=1"),
        ({"soak": 5, "canary": 1, "gate": 0}, "-soak requires the health gate"),
        ({"restart": True, "reboot": True}, "cannot be used with -reboot"),
    ],
)
def test_a_wrong_option_is_named(options, error):
    with pytest.raises(UserError, match=error):
        plan(**options)


@pytest.mark.parametrize("name", ["WEB1", "web.*", "web1,web2", "app"])
def test_a_skip_that_may_mean_living_members_is_refused(name):
    with pytest.raises(UserError, match="one flag per node, with its full name: -skip="):
        check_skip([name], [*MEMBERS, member("app.example.com")])


def test_a_skip_of_a_host_that_is_gone_is_accepted():
    assert check_skip(["gone", "web2", "dbs"], MEMBERS) == ["-skip: 'dbs' is not a member (did you mean db?)"]


def test_a_skipped_member_is_no_newcomer_when_it_returns():
    made = plan([*MEMBERS, member("web3", "failed", role="web")], skip=["web3"], tags={"role": "web"})
    later = [*MEMBERS, member("web3", role="web"), member("web4", role="web"), member("db2", role="db")]
    assert find_newcomers(made, later) == ("web4",)


def test_matching_members_that_have_left_or_failed_are_named():
    members = [*MEMBERS, member("web3", "failed", role="web"), member("db2", "left", role="db")]
    assert plan(members, tags={"role": "web"}).absent == {"gone": "left", "web3": "failed"}


def test_the_largest_cluster_fits_unless_its_names_are_random():
    assert plan([member(f"web-{n}.dc1.example.com") for n in range(TARGETS_LIMIT)]).task.size == TARGETS_LIMIT
    with pytest.raises(UserError, match="too large"):
        plan([member(Random(n).randbytes(16).hex()) for n in range(TARGETS_LIMIT)])


@pytest.mark.parametrize("keep", [False, True])
def test_advice_to_skip_an_absent_node_names_its_price(keep):
    with pytest.raises(UserError, match="-skip=gone") as raised:
        plan(nodes=["web1|gone"], keep=keep)
    assert ("do not catch up" in str(raised.value)) is keep
