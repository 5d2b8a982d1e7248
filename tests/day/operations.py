"""The operations of a day. Each begins and ends with three or four healthy web hosts, so any can follow any other.

A function with `@operation` is in the table. No request may fail, unless the function says so.
"""

import json
from collections.abc import Callable

from tests.day.hosts import BAD_RELEASE, Host, WebHost, read_unit
from tests.day.judge import Day
from tests.day.world import at_once
from tests.harness.agents import ROOT
from tests.harness.routed_hosts import dropping
from tests.harness.waiting import let_pass

BALANCER_S = 2.5
"""Seconds in which a balancer follows its agent. haproxy asks once a second, and Traefik applies a change in two."""

DEAD_SERVICE_S = 2.5 + 1.5
"""Seconds in which a killed service is out. After a quiet time, Traefik applies a change at once."""

LOST_HOST_S = 10.0
"""Seconds in which a lost host is out. The median is about half of it (docs/failure-detection.md)."""

RECOVERY_S = 3.0 + BALANCER_S
"""Seconds after the end of an outage of all instances in which requests may still fail."""

CUT_OFF_S = 40.0
DRAIN = "-drain=4s"

OPERATIONS: dict[str, Callable[[Day], None]] = {}


def operation(function: Callable[[Day], None]) -> Callable[[Day], None]:
    """Add a function to the table."""
    OPERATIONS[function.__name__] = function
    return function


def _drain(day: Day, web: WebHost) -> None:
    day.command(web, "drain")
    web.is_drained = True


def _undrain(day: Day, web: WebHost) -> None:
    day.command(web, "undrain")
    web.is_drained = False


def _roll_out(day: Day, release: str) -> None:
    day.command(day.world.balancer, "rollout", "deploy", release, "-tag=role=web", "-canary=1", DRAIN)
    day.world.release = release
    for web in day.world.webs:
        web.release = release


@operation
def upgrade(day: Day) -> None:
    """Replace the last release, host by host. A day with this operation begins with it, and on that release."""
    day.world.checkout = ROOT
    for host in day.random.sample(day.world.hosts, len(day.world.hosts)):
        day.note(f"{host.name} gets the new version")
        host.checkout = ROOT
        host.restart_agent()
        day.settle()


@operation
def restart_one_agent(day: Day) -> None:
    day.pick_web().restart_agent()


@operation
def restart_web_agents(day: Day) -> None:
    at_once(Host.restart_agent, day.world.webs)


@operation
def restart_all_agents(day: Day) -> None:
    at_once(Host.restart_agent, day.world.hosts)


@operation
def restart_agent_of_only_instance(day: Day) -> None:
    only = day.pick_web()
    others = [web for web in day.world.webs if web is not only]
    for web in others:
        _drain(day, web)
    day.settle()
    only.restart_agent()
    let_pass(BALANCER_S)
    day.settle()
    for web in others:
        _undrain(day, web)


@operation
def restart_balancer_without_seeds(day: Day) -> None:
    with day.world.without_ports(day.world.balancer):
        day.world.balancer.restart_agent()
        let_pass(CUT_OFF_S)


@operation
def balancer_loses_gossip_port(day: Day) -> None:
    with day.world.without_ports(day.world.balancer):
        let_pass(CUT_OFF_S)
        day.command(day.world.balancer, "doctor", succeeds=False)


@operation
def stop_and_start_agent(day: Day) -> None:
    web = day.pick_web()
    web.stop_agent()
    day.settle()
    web.start_agent()


@operation
def crashed_agent(day: Day) -> None:
    web = day.pick_web()
    web.end_agent("SIGKILL", is_restart=True)
    let_pass(float(read_unit(web.checkout)["RestartSec"]))
    web.start_agent()


@operation
def reload(day: Day) -> None:
    tag = f"{day.random.getrandbits(32):x}"
    for host in day.world.hosts:
        host.configure(tags={**host.settings.get("tags", {}), "configuration": tag})
    at_once(Host.reload_agent, day.world.webs)
    day.command(day.world.balancer, "reload")
    let_pass(BALANCER_S)
    tagged = json.loads(day.command(day.world.balancer, "members", f"-tag=configuration={tag}", "-format=json"))
    assert len(tagged["members"]) == len(day.world.hosts), f"not all agents have the new tag: {tagged}"


@operation
def refused_reload(day: Day) -> None:
    for web in day.world.webs:
        services = web.settings["services"]
        web.configure(services=["web:eighty"])
        web.reload_agent()
        day.command(web, "reload", succeeds=False)
        web.configure(services=services)


@operation
def drain_for_maintenance(day: Day) -> None:
    web = day.pick_web()
    _drain(day, web)
    day.settle()
    web.kill_server()
    web.restart_agent()
    web.start_server()
    day.settle()
    _undrain(day, web)


@operation
def deploy(day: Day) -> None:
    _roll_out(day, f"v{int(day.world.release[1:]) + 1}")


@operation
def deploy_and_roll_back(day: Day) -> None:
    before = day.world.release
    deploy(day)
    day.settle()
    _roll_out(day, before)


@operation
def bad_release(day: Day) -> None:
    balancer, canary = day.world.balancer, day.world.webs[0]
    flags = "-tag=role=web", "-canary=1", DRAIN, "-gate=5s", "-format=json"
    result = json.loads(day.command(balancer, "rollout", "deploy", BAD_RELEASE, *flags, succeeds=False))
    canary.release = BAD_RELEASE
    day.settle()
    day.command(balancer, "rollout", "-show", result["id"], succeeds=False)
    day.command(balancer, "rollout", "-abort", result["id"])
    _roll_out(day, day.world.release)


@operation
def dead_service(day: Day) -> None:
    web = day.pick_web()
    with day.requests_may_fail(then_s=DEAD_SERVICE_S):
        web.kill_server()
    day.settle()
    web.start_server()


@operation
def database_fails_three_times(day: Day) -> None:
    for _ in range(3):
        day.settle()
        with day.requests_may_fail(then_s=RECOVERY_S):
            day.world.database.unlink()
            day.settle()
            verdict = day.command(day.world.balancer, "doctor", succeeds=False)
            assert "web" in verdict.partition("\n")[0], f"the first line of doctor does not name web:\n{verdict}"
            day.world.database.touch()


@operation
def lost_host(day: Day) -> None:
    web = day.pick_web()
    with day.requests_may_fail(then_s=LOST_HOST_S):
        web.lose()
    day.settle()
    web.network.reconnect()
    web.start_server()
    web.start_agent()


@operation
def new_host(day: Day) -> None:
    if len(day.world.webs) > 3:
        retired_host(day)
    day.note(f"{day.world.add_web().name} has started")


@operation
def retired_host(day: Day) -> None:
    if len(day.world.webs) == 3:
        new_host(day)
        day.settle()
    web = day.world.webs[-1]
    web.stop_agent()
    day.settle()
    day.world.retire(web)


@operation
def new_key(day: Day) -> None:
    host = day.pick_web()
    old, day.world.key = day.world.key, day.command(host, "keygen").strip()
    day.command(host, "keys", f"-use={day.world.key}", succeeds=False)
    day.command(host, "keys", f"-install={day.world.key}")
    day.command(host, "keys", f"-use={day.world.key}")
    day.command(host, "keys", f"-remove={old}")


@operation
def changes_during_packet_loss(day: Day) -> None:
    web = day.pick_web()
    for change in (_drain, _undrain):
        day.settle()
        with dropping(f"-d {day.world.balancer.address} -p udp"):
            change(day, web)
            let_pass(1.5)


@operation
def lossy_gossip(day: Day) -> None:
    chance = "-m statistic --mode random --probability 0.3"
    with dropping(*(f"-p {kind} -m multiport --ports {day.world.gossip_port} {chance}" for kind in ("tcp", "udp"))):
        let_pass(5)
