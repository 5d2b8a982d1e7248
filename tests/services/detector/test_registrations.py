"""Registrations, heartbeats and what a restart leaves of them."""

import msgspec
import pytest
from msgspec.structs import replace

from serfmp.detector.effects import RowChanged
from serfmp.model.definitions import (
    OWN_RECORD_TABLE,
    REGISTERED_PREFIX,
    REGISTRATIONS_TABLE,
    Registration,
    ServiceDefinition,
    Verdict,
)
from serfmp.model.owned_tags import LocalService
from serfmp.model.registration_requests import (
    AddCheckRequest,
    DeregisterRequest,
    HeartbeatRequest,
    MaintenanceRequest,
    RegisterRequest,
    RemoveCheckRequest,
)
from serfmp.model.requests import DrainRequest, HealthRequest, ShutdownRequest
from serfmp.model.services.records import INSTANCES_LIMIT, read_record
from serfmp.model.services.registrations import parse_check, parse_registration
from serfmp.services.detector.registrations import REGISTRATIONS_FILE
from tests.detector.rig import Rig
from tests.detector.serf.announcing import of_type
from tests.services.detector.stage import ask, noise, register, start, states
from tests.simulator.cluster import Cluster, nth_address


class Node:
    def __init__(self, **options):
        self.cluster, (self.host,) = start(1, **options)

    def ask(self, request):
        return ask(self.cluster, self.host, request)

    def register(self, **keys):
        return register(self.cluster, self.host, **keys)

    def after(self, seconds):
        self.cluster.run(seconds)
        return states(self.host, self.host.name)

    def restart(self, **changes):
        self.cluster.run(1)
        self.cluster.crash(self.host)
        self.host.configure(replace(self.host.config, **changes))
        self.cluster.replace_agent(self.host)
        return states(self.host, self.host.name)


@pytest.fixture
def node():
    return Node()


def test_a_heartbeat_keeps_its_state_for_one_period_and_costs_no_write(node):
    node.register(check={"ttl": "5s"})
    assert node.after(1) == {"web": "failing"}
    node.ask(HeartbeatRequest("service:web", Verdict.WARNING))
    assert node.after(1) == {"web": "warning"}
    node.ask(HeartbeatRequest("service:web", Verdict.PASSING))
    node.after(1)
    node.host.files.clear()
    for number in range(5):
        node.ask(HeartbeatRequest("service:web", Verdict.PASSING, f"beat {number}"))
        assert node.after(4.5) == {"web": "passing"}
    assert not node.host.files
    assert node.after(0.6) == {"web": "failing"}


def test_registering_again_keeps_state_and_maintenance_and_restarts_the_ttl(node):
    node.register(check={"ttl": "5s", "initial": "passing"})
    node.after(3)
    node.register(check={"ttl": "5s"}, tags=["v2"])
    assert node.after(4) == {"web": "passing"}
    assert node.after(2) == {"web": "failing"}
    node.ask(MaintenanceRequest("web", ""))
    node.register()
    assert node.after(1) == {"web": "draining"}
    node.ask(MaintenanceRequest("web", None))
    assert node.after(1) == {"web": "passing"}


def test_an_instance_is_removed_after_its_time_in_failure_which_a_success_begins_anew(node):
    node.register(check={"ttl": "2s", "remove_after": "10s"})
    node.after(8)
    node.ask(HeartbeatRequest("service:web", Verdict.PASSING))
    node.after(7)
    node.ask(HeartbeatRequest("service:web", Verdict.CRITICAL))
    assert node.after(4) == {"web": "failing"}
    assert node.after(1.5) == {}
    assert "unknown check" in node.ask(HeartbeatRequest("service:web", Verdict.PASSING))


@pytest.mark.parametrize("kind", [{"ttl": "2s"}, {"tcp": True}])
def test_registering_again_begins_the_time_in_failure_anew(node, kind):
    node.register(check={**kind, "remove_after": "10s"})
    node.after(9)
    node.register(check={**kind, "remove_after": "10s"})
    assert node.after(9) == {"web": "failing"}
    assert node.after(2) == {}


def test_a_probe_passes_only_while_the_worker_reports(node):
    node.register(check={"tcp": True})
    node.ask(HealthRequest((REGISTERED_PREFIX + "service:web", REGISTERED_PREFIX + "gone"), (), 10.0))
    assert node.after(9) == {"web": "passing"}
    assert node.after(2) == {"web": "failing"}
    assert "does not accept heartbeats" in node.ask(HeartbeatRequest("service:web", Verdict.PASSING))


def test_checks_are_added_and_removed_one_by_one(node):
    node.register()
    node.register(id="other")
    check = parse_check({"name": "disk", "ttl": "9s"}, ServiceDefinition("web", "web", 80), "disk", None)
    node.ask(AddCheckRequest("web", check))
    assert "belongs to instance 'web'" in node.ask(AddCheckRequest("other", check))
    assert "unknown instance" in node.ask(AddCheckRequest("missing", check))
    assert node.after(1) == {"other": "passing", "web": "failing"}
    node.ask(RemoveCheckRequest("disk"))
    assert node.after(1) == {"other": "passing", "web": "passing"}


def test_a_restart_leaves_no_gap_and_gives_a_full_period(node):
    node.register(check={"ttl": "5s", "initial": "passing"})
    node.register(id="plain")
    node.after(3)
    assert node.restart() == {"plain": "passing", "web": "passing"}
    assert node.after(4.5)["web"] == "passing"
    assert node.after(1)["web"] == "failing"


def test_after_a_reboot_only_a_check_brings_an_instance_back(node):
    node.register(check={"ttl": "5s", "initial": "passing"})
    node.register(id="plain")
    assert node.restart(boot="second") == {"web": "failing"}
    assert node.restart() == {"web": "failing"}
    assert sum("the host rebooted" in line for line in node.host.logs) == 1


def test_a_reboot_removes_only_the_instances_on_this_host(node):
    for id, address in ("named", "db.example.com"), ("far", "192.0.2.1"), ("loopback", "127.0.0.1"):
        node.register(id=id, address=address)
    second_interface = {"name": "web", "id": "near", "address": "192.0.2.2"}
    node.ask(RegisterRequest(parse_registration(second_interface, lambda _host: True)))
    assert node.restart(boot="second").keys() == {"named", "far"}


@pytest.mark.parametrize("keeps_address", [False, True])
def test_a_new_address_removes_only_the_instances_at_a_previous_address_that_the_host_has_lost(node, keeps_address):
    own, passing = node.host.endpoint[0], {"ttl": "1h", "initial": "passing"}
    node.register(id="old", address=own, check=passing)
    node.register(id="follows")
    floating = {"name": "web", "id": "floating", "address": "192.0.2.2"}
    node.ask(RegisterRequest(parse_registration(floating, lambda _host: True)))
    assert node.restart(lacks_address=lambda _address: True).keys() == {"old", "follows", "floating"}
    left = node.restart(address=nth_address(9), lacks_address=lambda address: not (keeps_address and address == own))
    assert left == dict.fromkeys(["follows", "floating", *["old"] * keeps_address], "passing")


def test_a_held_instance_ends_with_a_reboot_though_it_has_a_check(node):
    checked = parse_registration({"name": "web", "check": {"ttl": "1h", "initial": "passing"}})
    node.ask(RegisterRequest(replace(checked, lease=60.0)))
    assert node.restart() == {"web": "passing"}
    assert node.restart(boot="second") == {}


def test_drains_apply_to_registered_instances(node):
    node.register(name="Web")
    node.register(name="db")
    node.cluster.request(node.host, DrainRequest(drain=True, service="web"))
    assert node.after(2) == {"db": "passing", "Web": "draining"}
    node.cluster.request(node.host, DrainRequest(drain=True))
    assert set(node.after(2).values()) == {"draining"}


def test_a_failing_disk_is_reported_and_the_change_holds(node):
    node.host.disk_fails_until = node.cluster.now + 3
    assert "a restart may undo it" in node.register()
    assert "a restart may undo it" in node.register()
    node.after(10)
    assert node.restart() == {"web": "passing"}


def test_a_program_can_reconnect_to_an_agent_that_has_restarted_on_a_failing_disk(node):
    held = RegisterRequest(replace(parse_registration({"name": "web"}), lease=15.0))
    node.ask(held)
    node.ask(MaintenanceRequest("web", "broken"))
    node.host.disk_fails_until = node.cluster.now + 60
    node.restart()
    node.after(5)
    assert not node.ask(held)
    assert node.after(1) == {"web": "draining"}


def test_refused_registrations_change_nothing():
    node = Node(services=(LocalService("db", 5432, is_checked=False),), tags={"svc.cache": "6379"})
    assert "in the agent's configuration" in node.register(id="db")
    assert "in the agent's configuration" in node.register(id="cache")
    assert "may connect only to its instance" in node.register(check={"tcp": "127.0.0.1.example:80"})
    assert "the maximum is 262144" in node.register(tags=[noise(140_000)])
    assert not node.host.running_core.table(REGISTRATIONS_TABLE)
    for number in range(INSTANCES_LIMIT - 1):
        assert not node.register(id=f"i{number}")
    assert "257 instances, but the maximum is 256" in node.register(id="last")
    assert not node.register(id="i0", tags=["changed"])
    assert not node.ask(DeregisterRequest("unknown"))


def test_an_agent_without_the_setting_refuses():
    cluster = Cluster(1)
    assert "set registration = true" in register(cluster, cluster.add("plain"))


def test_checks_that_change_together_cost_one_new_record():
    rig, ids = Rig(registration=True), [f"i{number}" for number in range(20)]
    for id in ids:
        registration = parse_registration({"name": "web", "id": id, "port": 80, "check": {"tcp": True}})
        rig.core.request(("test", 1, len(rig.effects)), RegisterRequest(registration), rig.now)
    known = len(of_type(rig, RowChanged))
    passing = tuple(f"{REGISTERED_PREFIX}service:{id}" for id in ids)
    rig.core.request(("test", 2, 1), HealthRequest(passing, (), 10.0), rig.now)
    rig.pass_time(12)
    records = [one.row.record for one in of_type(rig, RowChanged)[known:] if one.table == OWN_RECORD_TABLE]
    verdicts = [[instance.checks[0].verdict for instance in read_record(record)] for record in records]
    assert verdicts == [[Verdict.PASSING] * 20, [Verdict.CRITICAL] * 20]


def test_no_deadline_expires_while_the_agent_waits_for_its_handlers():
    cluster, (owner, reader) = start(2, services=(LocalService("db", 5432, is_checked=True),))
    assert not register(cluster, owner, check={"ttl": "10s", "remove_after": "1m"})
    (check,) = owner.running_core.table(REGISTRATIONS_TABLE)["web"].checks
    for request in HeartbeatRequest(check.id, Verdict.PASSING), HealthRequest(("db",), (), 10.0), ShutdownRequest():
        assert not ask(cluster, owner, request)
    cluster.run(100)
    assert states(reader, owner.name) == {"db": "passing", "web": "passing"}


@pytest.mark.parametrize(("seconds", "state"), [(2, "failing"), (20, "passing")])
def test_only_a_long_pause_postpones_overdue_deadlines_and_only_briefly(seconds, state):
    node = Node(services=(LocalService("db", 5432, is_checked=True),))
    node.register(check={"ttl": "5s", "initial": "passing"})
    node.ask(HealthRequest(("db",), (), 5.0))
    assert node.after(4) == {"db": "passing", "web": "passing"}
    node.host.pause(seconds)
    assert node.after(seconds + 0.5) == {"db": state, "web": state}
    assert node.after(2) == {"db": "failing", "web": "failing"}


def test_a_stored_instance_that_repeats_a_check_id_is_removed(node):
    node.register(name="web", port=80, check={"ttl": "10s"})
    node.after(1)
    boot, (row,) = msgspec.msgpack.decode(node.host.files[REGISTRATIONS_FILE], type=tuple[str, list[Registration]])
    twin = replace(row, definition=replace(row.definition, id="twin"))
    node.host.files[REGISTRATIONS_FILE] = msgspec.msgpack.encode((boot, [row, twin]))
    assert list(node.restart()) == ["web"]
    assert any("Removed instance twin" in line for line in node.host.logs)
