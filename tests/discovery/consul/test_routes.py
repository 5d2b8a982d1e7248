"""Consul's routes for the catalog and for health. test_beside_consul.py compares their fields with Consul's."""

import random
from urllib.parse import quote

import pytest

from serfmp.discovery.consul.routes import STATES_PERIOD
from serfmp.discovery.http.answers import RequestError
from serfmp.io.http_messages import Wait
from serfmp.model.members import MemberStatus
from serfmp.model.stale_view import Completeness, LostMember
from serfmp.model.staleness import Staleness
from tests.discovery.catalogs import Reader, make_member, offer
from tests.harness.tiers import long_after


def list_states(checks):
    return [(check["CheckID"], check["Status"]) for check in checks]


def index_of(response):
    return dict(response.headers)["X-Consul-Index"]


@pytest.fixture
def pair():
    reader = Reader()
    reader.add("a", tags={"svc.web": "80", "zone": "east", "role": "app"})
    reader.add("b", tags={"svc.web": "80", "zone": "west", "role": "app"})
    return reader


def test_an_instance_must_have_all_tags_of_a_filter(pair):
    assert [row["Node"]["Node"] for row in pair.get("health/service/web?tag=role=app&tag=zone=west")] == ["b"]


def test_an_answer_has_the_new_tags_of_a_member(pair):
    pair.get("health/service/web")
    pair.add("a", tags={"svc.web": "80", "zone": "north"})
    row = pair.get("health/service/web")[0]
    assert (row["Service"]["Tags"], row["Node"]["Meta"]) == (["zone=north"], {"zone": "north"})


def test_an_instance_with_tags_of_its_own_has_the_new_tags_of_its_node(pair):
    for zone in ("east", "north"):
        pair.add("c", offer("db", "db", 5432, tags=("primary",)), tags={"zone": zone})
        (row,) = pair.get("health/service/db")
        assert row["Node"]["Meta"] == {"zone": zone}


def test_a_blocking_query_waits_until_its_own_service_changes(pair):
    target = f"health/service/web?wait=5s&index={index_of(pair.ask('health/service/web'))}"
    pair.add("c", tags={"svc.db": "1"})
    assert pair.ask(target) == Wait("service/web", 5.0, is_for_change=True)
    pair.catalog.update("b", None)
    assert len(pair.get(target)) == 1


def test_an_agent_in_doubt_answers_with_an_error_and_not_with_an_empty_list(pair):
    assert pair.get("health/service/db") == []
    pair.catalog.set_completeness(Completeness(Staleness.PARTITIONED, "it is cut off"))
    with pytest.raises(RequestError, match="it is cut off") as caught:
        pair.get("health/service/db")
    assert (caught.value.status, pair.ask("health/service/web").status) == (503, 200)


def test_an_instance_that_is_only_a_tag_has_the_tags_and_the_address_of_its_node():
    reader = Reader()
    reader.add("n", tags={"svc.web": "80", "role": "Web"})
    (entry,) = reader.get("health/service/web?tag=role=Web")
    fields = {"ID": "web", "Service": "web", "Tags": ["role=Web"], "Address": "127.0.0.1", "Port": 80, "Meta": {}}
    assert entry["Service"] == fields | {"Weights": {"Passing": 1, "Warning": 1}}
    for checks in (entry["Checks"], reader.get("health/state/any")):
        assert [check["CheckID"] for check in checks] == ["service:web", "serfHealth"]
        assert {check["Status"] for check in checks} == {"passing"}
    assert reader.get("health/service/web?tag=role=web") == reader.get("health/service/web?tag=role=Web&tag=a") == []
    assert reader.get("health/service/web?filter=" + quote('Service.Kind == ""')) == [entry]


@pytest.mark.parametrize("verdict", [None, "passing"])
@pytest.mark.parametrize(("status", "is_drained"), [(MemberStatus.FAILED, False), (MemberStatus.ALIVE, True)])
def test_a_failed_node_and_a_drain_show_as_a_critical_check(verdict, status, is_drained):
    reader = Reader()
    reader.add("n", offer("a", "web", 1, verdict, is_drained=is_drained), status=status)
    (entry,) = reader.get("health/service/web")
    critical = [check for check in entry["Checks"] if check["Status"] == "critical"]
    assert list_states(critical) == list_states(reader.get("health/state/critical"))
    assert len(critical) == (1 if is_drained else len(entry["Checks"]))
    assert reader.get("health/service/web?passing") == []


@pytest.mark.parametrize("is_remembered", [False, True])
def test_a_failed_node_that_has_only_tags_has_the_same_checks_in_every_route(is_remembered):
    reader, tags = Reader(), {"svc.web": "80"}
    reader.add("N", tags=tags, status=MemberStatus.FAILED)
    if is_remembered:
        reader.catalog.set_lost("N", LostMember(make_member("N", tags=tags), 0.0))
    (entry,) = reader.get("health/service/web")
    status = "passing" if is_remembered else "critical"
    for checks in (entry["Checks"], reader.get(f"health/state/{status}"), reader.get("health/node/n")):
        assert sorted(list_states(checks)) == [("serfHealth", status), ("service:web", status)]


def test_a_remembered_member_passes_in_every_route():
    reader, instance = Reader(), offer("a", "web", 1, "passing")
    reader.add("N", instance, status=MemberStatus.FAILED)
    reader.catalog.set_lost("N", LostMember(make_member("N", instance), 0.0))
    (entry,) = reader.get("health/service/web?passing")
    for checks in (entry["Checks"], reader.get("health/state/any"), reader.get("health/node/n")):
        assert list_states(checks) == [("serfHealth", "passing"), ("service:a", "passing")]


@pytest.mark.parametrize(
    ("target", "was_empty"),
    [
        ("health/service/web?passing&tag=canary", True),
        ("catalog/service/web?tag=canary", True),
        ("health/service/web?filter=Service.Port==9", True),
        ("health/service/drained?passing", True),
        ("health/service/long-dead?passing", True),
        ("health/service/web?passing&tag=primary", False),
        ("health/service/failing?passing", False),
    ],
)
def test_a_minority_gives_an_empty_list_only_for_a_query_whose_last_list_was_empty(target, was_empty):
    reader = Reader()
    lost = offer("w", "web", 1, tags=("primary",)), offer("d", "drained", 2, is_drained=True)
    reader.add("local", offer("w", "web", 1), offer("f", "failing", 3, "critical"))
    reader.add("old", offer("l", "long-dead", 4), status=MemberStatus.FAILED)
    reader.add("lost", *lost, status=MemberStatus.FAILED)
    reader.catalog.set_lost("lost", LostMember(make_member("lost", *lost), 0.0))
    for has_last_known in True, False:
        reader.catalog.set_completeness(
            Completeness(Staleness.PARTITIONED, "it is cut off", has_last_known=has_last_known)
        )
        if was_empty and has_last_known:
            assert (reader.get(target), dict(reader.ask(target).headers)["X-Serfmp-Doubt"]) == ([], "cut-off")
        else:
            with pytest.raises(RequestError, match="it is cut off"):
                reader.ask(target)


def test_a_drained_node_has_the_check_of_a_node_in_maintenance():
    reader = Reader()
    reader.add("n", tags={"drain": "1"})
    assert list_states(reader.get("health/node/n")) == [("serfHealth", "passing"), ("_node_maintenance", "critical")]
    reader.add("n")
    assert list_states(reader.get("health/node/n")) == [("serfHealth", "passing")]


def test_the_list_of_all_checks_differs_after_a_change_that_no_check_shows():
    reader = Reader()
    reader.add("n", offer("a", "web", 1))
    before = reader.get("health/state/any")
    reader.add("n", offer("a", "web", 2))
    assert reader.get("health/state/any") != before


def test_a_client_that_waits_for_all_checks_gets_one_answer_in_a_period():
    reader, answers = Reader(), []
    index = index_of(reader.ask("health/state/any"))
    for step in range(17):
        reader.add("n", offer("a", "web", step))
        reader.woken.clear()
        reader.advance(STATES_PERIOD / 8)
        result = reader.ask(f"health/state/any?index={index}")
        assert isinstance(result, Wait) == (not reader.woken)
        if not isinstance(result, Wait):
            index = index_of(result)
            answers.append(step)
    assert answers == [0, 8, 16]
    reader.add("n", offer("a", "web", 1, "critical"))
    assert len(reader.get("health/state/critical")) == len(reader.get("health/state/critical?index=99999999")) == 1


@pytest.mark.parametrize(
    "target",
    ["catalog/node/other", "health/node/other", "health/checks/db", "health/service/web?tag=x", "catalog/services"],
)
def test_an_agent_that_has_not_joined_denies_nothing(target):
    reader = Reader()
    reader.add("local", offer("a", "web", 1))
    reader.catalog.set_completeness(Completeness(Staleness.JOINING, "not joined"))
    assert list(reader.get("catalog/node/local")["Services"]) == ["a"]
    with pytest.raises(RequestError, match="may be stale: not joined"):
        reader.ask(target)


@pytest.mark.parametrize(
    ("expression", "text"),
    [
        ("Service.Prot == 1", "replace Prot with one of ID, "),
        ("Service.Port.x == 1", "unknown field Service.Port.x"),
        ("Checks.Output is empty", "unknown field"),
        ('"a" == Service.ID', "is not a valid field"),
        ("Service.Port == http", "cannot be applied to the type of Service.Port"),
        ("Service.Tags == a", "cannot be applied to"),
        ("a in Checks", "cannot be applied to"),
        ("Service.Port > 1", "cannot parse '> 1'"),
        ("Service.ID not == a", "unknown operator"),
        ("Service.ID is full", "followed by 'empty'"),
        ('Service.ID == "a', "cannot parse"),
        (r'Service.ID == "\d"', "backticks"),
        ("Service.ID matches `(`", "missing"),
        ("(Service.ID == a", "missing ')'"),
        ("Service.ID == a b", "expected 'and' or 'or' before 'b'"),
        ("Service.ID == a and", "a field is missing"),
        ("any Service.Tags as tag { tag == a }", "cannot parse"),
        ("(" * 5000, "more than 200 tokens"),
        ("(" * 200, "a field is missing"),
    ],
    ids=lambda text: text[:30],
)
def test_another_filter_gets_400_also_without_any_instance(expression, text):
    with pytest.raises(RequestError) as raised:
        Reader().ask(f"health/service/web?filter={quote(expression)}")
    assert (raised.value.status, text in str(raised.value)) == (400, True), raised.value


TARGETS = [
    "catalog/services",
    "catalog/services?node-meta=rack:a",
    "catalog/nodes?filter=Meta.rack==b",
    "catalog/service/web?tag=x",
    "health/service/web?passing",
    "health/checks/db",
    "health/state/critical",
    "health/node/b",
]


@pytest.mark.parametrize("seed", long_after(2, range(6)))
def test_answers_that_reuse_parts_equal_those_of_a_new_catalog(seed):
    rng, reader, members = random.Random(seed), Reader(), {}
    for _ in range(100):
        name = rng.choice("abc")
        instances = [
            offer(id, rng.choice(["web", "db"]), 1, rng.choice([None, "passing", "critical"]), tags=(rng.choice("xy"),))
            for id in rng.sample("ijk", rng.randrange(3))
        ]
        tags = {"rack": rng.choice("ab")} | rng.choice([{}, {"svc.web": "80"}])
        members[name] = make_member(name, *instances, tags=tags, status=rng.choice([*MemberStatus, MemberStatus.ALIVE]))
        reader.catalog.update(name, members[name])
        new = Reader()
        for member in members.values():
            new.catalog.update(member.name, member)
        for target in rng.sample(TARGETS, 4):
            assert without_indexes(reader.get(target)) == without_indexes(new.get(target)), target


def without_indexes(answer):
    return [fields | {"ModifyIndex": 0} for fields in answer] if isinstance(answer, list) else answer
