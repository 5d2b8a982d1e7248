"""What becomes of a skipped host, and which hosts a rollback covers."""

import pytest

from serfmp.errors import UserError
from serfmp.rollout.driver import procedures, rollback
from serfmp.rollout.planning import RolloutOptions, make_plan
from tests.rollout.world import Operator, fail_handlers, pass_time


class Fleet(Operator):
    """Plans each command from the desired release, as the client does."""

    def deploy(self, payload, name="deploy", **options):
        return self._run(name, payload, options)

    def roll_back(self, payload, **options):
        return self._run("deploy", payload, options, is_rollback=True)

    def _run(self, name, payload, given, *, is_rollback=False):
        self._number += 1
        desired, members = self.nodes["a"].releases.get(name), self.world.members()
        options = (
            self.inquire(rollback.find_options(given, desired, members)) if is_rollback else RolloutOptions(**given)
        )
        follows, now = desired.serial if desired else 0, self.world.scheduler.now
        rollout = f"{self._number:08x}"
        plan = make_plan(rollout, name, payload, options, members, "a", now, follows=follows, is_rollback=is_rollback)
        if is_rollback:
            plan = rollback.convert(plan, given, desired)
        elif desired and options.keep is None:
            plan = desired.renew(plan, members)
        return self.finish(self.launch(plan, procedures.begin, replace=True))

    def settle(self):
        self.spread()
        pass_time(self, 100)

    def lose(self, name):
        self.nodes[name].crash()
        pass_time(self, 30)


def skip_with_keep(fleet):
    return fleet.deploy(b"v2", service="web", keep=True, skip=["b"])


def skip_in_a_rollback(fleet):
    return fleet.roll_back(b"v2", skip=["b"])


def skip_in_a_renewal(fleet):
    return fleet.deploy(b"v2", service="web", skip=["b"])


def skip_in_a_resume(fleet):
    fail_handlers(fleet.nodes["b"])
    stopped = fleet.deploy(b"v2", service="web")
    del fleet.nodes["b"].run
    return fleet.resume(stopped, skip=["b"])


def nothing(_fleet):
    pass


def rebuild(fleet):
    fleet.lose("b")
    host = fleet.add("b")
    host.check_handler = lambda _name: None
    assert fleet.deploy(b"", "uptime", nodes=["b"], gate=0).outcome == "ok"


def miss_the_next_deploy(fleet):
    fleet.lose("b")
    fleet.deploy(b"v3", service="web")
    fleet.nodes["b"].restart()


def be_forgotten(fleet, **options):
    fleet.lose("b")
    host = fleet.nodes.pop("b")
    fleet.deploy(b"v3", service="web", **options)
    fleet.nodes["b"] = host
    host.restart()


def be_forgotten_during_a_keep(fleet):
    be_forgotten(fleet, keep=True)


def roll_back(fleet):
    fleet.roll_back(b"v0")


def roll_back_a_canary(fleet):
    fleet.deploy(b"v3", service="web", canary=2, pause=True)
    assert fleet.installed()["b"] == b"v3"
    fleet.roll_back(b"v2")


AFTERWARD = {
    # Whether the host installs the desired release, after a skip that excludes it and after one for a single deploy.
    nothing: (False, False),
    rebuild: (False, True),
    miss_the_next_deploy: (True, True),
    be_forgotten: (False, True),
    be_forgotten_during_a_keep: (True, True),
    roll_back: (False, True),
    roll_back_a_canary: (True, True),
}


@pytest.mark.parametrize("afterward", AFTERWARD)
@pytest.mark.parametrize("skip", [skip_with_keep, skip_in_a_rollback, skip_in_a_renewal, skip_in_a_resume])
def test_a_skip_lasts_as_long_as_its_command_implies(skip, afterward):
    fleet = Fleet("abcd")
    fleet.deploy(b"v1", service="web", keep=True)
    assert skip(fleet).outcome == "ok"
    fleet.settle()
    afterward(fleet)
    fleet.settle()
    installs = AFTERWARD[afterward][skip in {skip_in_a_renewal, skip_in_a_resume}]
    assert fleet.installed()["a"] == fleet.desired().payload
    assert (fleet.installed()["b"] == fleet.desired().payload) == installs


def listed_by_name():
    fleet = Fleet("abcd")
    for payload in b"v1", b"v2":
        fleet.deploy(payload, nodes=["a", "b", "c"], keep=True)
    return fleet


def test_a_fleet_that_was_listed_by_name_is_rolled_back_even_if_a_host_is_down():
    fleet = listed_by_name()
    fleet.lose("c")
    assert fleet.roll_back(b"v1").outcome == "ok"
    fleet.nodes["c"].restart()
    fleet.settle()
    assert [name for name, payload in fleet.installed().items() if payload == b"v1"] == ["a", "b", "c"]


@pytest.mark.parametrize("other", ["has run it", "is silent", "is down"])
def test_named_hosts_are_no_fleet_if_another_host_may_have_run_the_handler(other):
    fleet = listed_by_name()
    if other == "is down":
        fleet.lose("d")
    elif other == "is silent":
        fleet.nodes["d"].receive = lambda _query, _respond: None
    else:
        fleet.deploy(b"v2", nodes=["d"])

    def refuse():
        with pytest.raises(UserError) as refusal:
            yield from rollback.find_options({}, fleet.desired(), fleet.world.members())
        return str(refusal.value)

    assert "others may have run" in fleet.inquire(refuse())
