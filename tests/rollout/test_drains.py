"""Which hosts the default drain leaves listed, and when the operator must choose."""

import pytest

from serfmp.errors import UserError
from serfmp.model.definitions import ServiceDefinition, Verdict
from serfmp.model.services.records import InstanceCheck, RecordedInstance
from serfmp.rollout.capacity import Start, Wait, judge
from serfmp.rollout.cluster import ClusterView, KnownMember
from serfmp.rollout.messages import TARGETS_LIMIT, decode, encode
from serfmp.rollout.planning import RolloutOptions, make_plan
from serfmp.services.detector.own_record import OwnRecord
from tests.simulator.explorer.history import History
from tests.simulator.explorer.setups import Fault, Incident, Layout, Setup

NO_PEER, NO_SUBSTITUTE = "no other host has web", "no other host serves web with the same tags"


def host(name, *, drained=(), role="", **services):
    """Return a member with one instance of each service, whose tags are given as words."""
    instances = {
        service: RecordedInstance(ServiceDefinition(service, service, 80, tags=tuple(tags.split())))
        for service, tags in services.items()
    }
    record = OwnRecord(b"").build((), (), instances, passing=(), awaited=(), drained=drained).record
    return KnownMember(name, "alive", {"serfmp": "1", "role": role}, record)


def plan(*members, is_rollback=False, **options):
    return make_plan("0123abcd", "deploy", b"v2", RolloutOptions(**options), members, "a", 0.0, is_rollback=is_rollback)


ZONES = host("a", web="public az-1 v1"), host("b", web="public az-2 v1")


def test_a_host_with_peers_but_no_substitute_needs_a_choice():
    with pytest.raises(UserError, match=r"^a has the only instance of web tagged az-1,.*-drain=5s.*-drain=0$"):
        plan(*ZONES)


@pytest.mark.parametrize("tag", ["v{}", "1.{}.0", "release=202{}", "sha-{}a2b3c4"])
def test_a_canary_that_was_left_with_another_version_needs_no_choice(tag):
    hosts = host("a", web=tag.format(2)), host("b", web=tag.format(1)), host("c", web=tag.format(1))
    assert plan(*hosts).listed == ("", "", "")


def test_the_only_host_that_matches_a_tag_filter_needs_a_choice():
    members = host("a", role="primary", web=""), host("b", role="replica", web=""), host("c", role="replica", web="")
    with pytest.raises(UserError, match=r"^a has the only instance of web that matches -tag,.*-drain=0$"):
        plan(*members, tags={"role": "primary"})
    assert plan(*members, tags={"role": "replica"}).task.drain == plan(*members).task.drain == 5


def test_a_lone_second_service_needs_a_choice_that_includes_the_service_flag():
    members = host("a", web="", admin=""), host("b", web="")
    with pytest.raises(UserError, match=r"^a has the only instance of admin,.*-service=NAME"):
        plan(*members)
    assert plan(*members, service="web").listed == ("", "")


@pytest.mark.parametrize(
    ("options", "drain", "reason"),
    [
        ({"drain": 3}, 3, ""),
        ({"drain": 0}, 0, "-drain=0"),
        ({"gate": 0}, 0, "-gate=0"),
        ({"force": True}, 0, "-force"),
        ({"is_rollback": True}, 5, NO_SUBSTITUTE),
    ],
)
def test_a_plan_that_needs_no_choice_says_why_hosts_stay_listed(options, drain, reason):
    made = plan(*ZONES, host("lb"), **options)
    assert (made.task.drain, made.listed_reasons) == (drain, {"a": reason, "b": reason, "lb": ""})


@pytest.mark.parametrize(
    ("own", "others", "is_flush"),
    [("web", "db", True), ("web exporter", "exporter", True), ("web", "web", False), ("web job-{}", "web", False)],
)
def test_only_all_hosts_of_a_service_are_a_flush(own, others, is_flush):
    members = [
        host(name, **dict.fromkeys((own if name in "abc" else others).format(name).split(), "")) for name in "abcde"
    ]
    try:
        listed = plan(*members, nodes=["a|b|c"], parallel="100%").listed
    except UserError:
        listed = ()
    assert (listed == ("all hosts run at once",) * 3) == is_flush


def checked(name, text, *, drained=()):
    """Return a member with instances of web, for words such as `ID+`, `ID-` and `ID!` (a warning), or `ID:TAG+`."""
    verdicts, instances = {"+": Verdict.PASSING, "-": Verdict.CRITICAL, "!": Verdict.WARNING}, {}
    for word in text.split():
        id, *tags = word[:-1].split(":")
        definition, check = (
            ServiceDefinition(id, "web", 80, tags=tuple(tags)),
            InstanceCheck(id, "", verdicts[word[-1]]),
        )
        instances[id] = RecordedInstance(definition, (check,), has_tag=id == "web")
    record = OwnRecord(b"").build((), (), instances, passing=(), awaited=(), drained=drained).record
    return KnownMember(name, "alive", {"serfmp": "1"}, record)


def test_a_failing_role_is_no_substitute():
    primary, replica = "p:primary+ r:replica-", "p:primary- r:replica+"
    members = checked("a", primary), checked("b", replica), checked("c", replica)
    with pytest.raises(UserError, match="a has the only instance of web tagged primary"):
        plan(*members)
    assert plan(*members, is_rollback=True).listed == (NO_SUBSTITUTE, "", "")


def test_the_repair_of_a_dead_shard_needs_no_choice():
    assert plan(checked("a", "x:one+ y:two-"), checked("b", "x:one+ y:two+")).task.drain == 5


def test_a_dead_worker_does_not_suppress_the_choice():
    with pytest.raises(UserError, match="tagged az-1"):
        plan(checked("a", "x:az-1+ y:az-1-"), checked("b", "x:az-2+"))


@pytest.mark.parametrize("id", ["web", "x"])
@pytest.mark.parametrize("drained", [(), ("",)])
@pytest.mark.parametrize(("own", "verdict"), [("+", Wait("web")), ("!", Start.DRAIN), ("-", Start.DRAIN)])
def test_a_warning_stands_in_only_for_a_host_that_is_no_better(id, drained, own, verdict):
    view = ClusterView([checked("a", id + own, drained=drained), checked("b", id + "!")])
    assert judge(view, "a", ["web"]) == verdict


@pytest.mark.parametrize(("marks", "order", "canary"), [("+!-", "cba", "a"), ("!!-", "cab", "a"), ("!+!", "acb", "b")])
def test_failing_hosts_go_before_warnings_and_the_canary_is_among_the_best(marks, order, canary):
    found = plan(*(checked(name, f"web{mark}") for name, mark in zip("abc", marks, strict=True)), canary=1)
    assert ("".join(found.targets), found.targets[found.first_canary]) == (order, canary)


def test_no_choice_is_needed_while_an_instance_is_drained():
    made = plan(*ZONES, host("c", web="public az-2", drained=["web"]))
    assert made.listed_reasons == {"a": NO_SUBSTITUTE, "b": NO_SUBSTITUTE, "c": ""}


def test_the_plan_names_the_last_host_of_a_pair_whose_other_host_was_retired():
    made = plan(host("a", web=""), host("b", drained=["web"]), service="web")
    assert (made.task.drain, made.listed_reasons) == (0, {"a": NO_PEER})


def test_a_plan_without_the_list_is_read():
    made = plan(*ZONES, drain=0)
    fields = decode(encode(made), list)[:18]
    assert decode(encode(fields), type(made)).listed_reasons == {}


@pytest.mark.long
def test_the_list_of_the_largest_rollout_fits_into_its_plan():
    members = [host(f"web-{number}", web=f"az-{number % 3}") for number in range(TARGETS_LIMIT)]
    assert set(plan(*members).listed) == {""}
    assert set(plan(*members, parallel="100%").listed) == {"all hosts run at once"}


def find_drained(history):
    return "".join(name for name in history.setup.fleet if any(f" {name} is draining" in one for one in history.story))


@pytest.mark.parametrize("incidents", [(), [Incident(20, Fault.KILL_AND_RESUME)]])
def test_the_last_host_with_the_old_release_as_its_tag_is_drained(incidents):
    assert find_drained(History(Setup("abl", flags="-service", layout=Layout.RELEASE_TAGS), incidents)) == "ab"


def test_a_host_whose_substitute_has_died_since_the_plan_stays_listed():
    history = History(Setup("abcdl", flags="-service", layout=Layout.ZONES), [Incident(5, Fault.POWER_LOSS, "d")])
    assert next(line for line in history.story if " c is " in line).endswith("c is running: deploy new")
    assert not history.violations
