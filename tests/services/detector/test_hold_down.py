"""Which falls of a local service count towards a hold."""

import pytest

from serfmp.model.owned_tags import LocalService
from serfmp.model.requests import DrainRequest, HoldDownRequest
from serfmp.services.detector.hold_down import INSTANCES_PER_STEP
from serfmp.wire.tags import encode_tags
from tests.detector.rig import Rig


def ask(rig, request):
    rig.core.request(("test", 1, len(rig.effects)), request, rig.now)
    rig.pass_time(0.01)
    return rig.answers()[-1].value


def is_excused(rig, age=0.0):
    return ask(rig, HoldDownRequest({"web": age})) == ("web",)


@pytest.mark.parametrize(
    ("tags", "expected"),
    [({"svc.web": "80"}, False), ({"svc.web": "80:down"}, True), ({"svc.web2": "80"}, True), ({"a": "svc.web"}, True)],
)
def test_a_fall_counts_only_while_another_instance_passes(tags, expected):
    rig = Rig(tags={"svc.web": "80"})
    rig.alive(meta=encode_tags(tags, 5))
    assert is_excused(rig) is expected
    rig.dead(sender="x")
    assert is_excused(rig)


def test_falls_before_the_end_of_a_drain_do_not_count():
    rig = Rig()
    rig.alive(meta=encode_tags({"svc.web": "80"}, 5))
    ask(rig, DrainRequest(drain=True))
    assert is_excused(rig)
    rig.core.request(("test", 2, 0), DrainRequest(drain=False), rig.now)
    rig.pass_time(0.1)
    assert (is_excused(rig, 0.2), is_excused(rig, 0.05)) == (True, False)


@pytest.mark.parametrize(
    ("drain", "expected"),
    [({"service": "web"}, True), ({"service": "batch"}, False), ({"service": "batch", "owner": "rollout a"}, True)],
)
def test_an_operators_drain_of_another_service_excuses_no_fall(drain, expected):
    rig = Rig(services=(LocalService("web", 80, is_checked=True), LocalService("batch", 81, is_checked=False)))
    rig.alive(meta=encode_tags({"svc.web": "80"}, 5))
    ask(rig, DrainRequest(drain=True, **drain))
    assert is_excused(rig) is expected


def test_a_large_cluster_is_read_in_steps_and_only_once():
    rig, per_member = Rig(), 32
    for member in range(2 * INSTANCES_PER_STEP // per_member):
        rig.alive(f"m{member}", meta=encode_tags({f"svc.s{n}": f"{member + 1}" for n in range(per_member)}, 5))
    rig.alive("last", meta=encode_tags({"svc.web": "80", "svc.db": "81:down"}, 5))
    for number, is_immediate in enumerate([False, True]):
        rig.take()
        rig.core.request(("test", 1, number), HoldDownRequest({"web": 0.0, "db": 0.0}), rig.now)
        immediate = rig.answers()
        rig.pass_time(0.01)
        assert (bool(immediate), (immediate or rig.answers())[-1].value) == (is_immediate, ("db",))
