"""The operations of a day. Each begins and ends with three or four healthy web hosts, so any can follow any other.

A function with `@operation` is in the table. No request may fail, unless the function says so.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from tests.day.engine import running_engine
from tests.day.hosts import BAD_RELEASE, DEADLINE_S, WEB_PORT, Host, WebHost, read_unit
from tests.day.judge import RIGHT_AFTER_S, Day, ask_health
from tests.day.world import at_once
from tests.harness import eventually
from tests.harness.agents import ROOT
from tests.harness.routed_hosts import dropping
from tests.harness.waiting import let_pass

BALANCER_S = 2.5
"""Seconds in which a balancer follows its agent. haproxy asks once a second, and Traefik applies a change in two."""

WATCH_RETRY_S = 5.0
"""Seconds after which Traefik asks again when its agent has closed a watch."""

DEAD_SERVICE_S = 2.5 + 1.5
"""Seconds in which a killed service is out. After a quiet time, Traefik applies a change at once."""

LOST_HOST_S = 10.0
"""Seconds in which a lost host is out. The median is about half of it (docs/concepts/failure-detection.md)."""

RECOVERY_S = 3.0 + BALANCER_S
"""Seconds after the end of an outage of all instances in which requests may still fail."""

CUT_OFF_S = 40.0
DRAIN = "-drain=4s"

CANARY_S = 30.0
"""Seconds in which a rollout starts, drains and deploys its canary, and the balancers use it again."""

NOT_OK, NOT_STARTED, PAUSED = 1, 2, 3
"""Exit codes of `serfmp rollout`."""

UNSURE = 2
"""Exit code of `serfmp value get` if the agent cannot say whether the key exists."""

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


def _draw_word(day: Day) -> str:
    """Return a new name for a release, a tag or a value."""
    return f"v{day.random.getrandbits(32):x}"


def _deploy_command(release: str, *flags: str) -> list[str]:
    """Return the words of the usual deploy. `flags` can override its own."""
    return ["rollout", "deploy", release, "-service=web", "-canary=1", DRAIN, "-keep", *flags]


def _record_release(day: Day, release: str) -> None:
    day.world.release = release
    for web in day.world.webs:
        if web.status == "alive":
            web.release = release


def _roll_out(day: Day, release: str, *flags: str, says: str = "") -> None:
    day.command(day.world.balancer, *_deploy_command(release, *flags), says=says)
    _record_release(day, release)


def _await_catching_up(day: Day) -> None:
    """Wait until the living hosts have the kept release, which each may need the time of a canary for."""
    living = [web for web in day.world.webs if web.status == "alive"]

    def is_done() -> bool:
        if not all(web.has_installed(day.world.release) for web in living):
            return False
        shown = day.world.balancer.command("rollout", "-show", "deploy", "-format=json").stdout
        return bool(json.loads(shown or "{}").get("kept", {"complete": True})["complete"])

    eventually(is_done, CANARY_S * len(living), "all hosts have caught up", interval_s=1)
    for web in living:
        web.release = day.world.release


def _write(day: Day, host: Host, key: str, *flags: str, code: int = 0, says: str = "") -> None:
    """Give a key a new value. The write stays even if its verification fails."""
    day.world.values[key] = _draw_word(day)
    day.command(host, "value", "set", key, day.world.values[key], *flags, code=code, says=says)


def _assert_applied(day: Day) -> None:
    applied = {host.name: host.read_applied() for host in day.world.hosts}
    assert all(one == day.world.values for one in applied.values()), f"-wait-applied has ended too early: {applied}"


@operation
def upgrade(day: Day) -> None:
    """Replace the last release by a rollout. A day with this operation begins with it, and on that release."""
    waiting, operator = day.world.hosts, day.random.choice(day.world.hosts)
    day.world.checkout = operator.checkout = ROOT

    def list_requests() -> list[Host]:
        return [host for host in waiting if (host.directory / "restart-requested").exists()]

    with day.meanwhile(operator, "rollout", "upgrade", "-restart") as rollout:
        while waiting:
            eventually(lambda: list_requests() or rollout.done(), DEADLINE_S, "a handler asks for a restart")
            hosts = list_requests()
            assert len(hosts) == 1, f"{len(hosts)} hosts ask for a restart, and {len(waiting)} have not had one"
            host = hosts[0]
            day.note(f"{host.name} gets the new version")
            host.checkout = ROOT
            host.restart_agent()
            waiting.remove(host)
            day.settle()
    members = json.loads(day.command(operator, "members", "-detailed", "-format=json"))["members"]
    installed = day.command(operator, "version")
    assert all(one["version"] and one["version"] in installed for one in members), f"not all are upgraded: {members}"


@operation
def restart_one_agent(day: Day) -> None:
    day.pick_web().restart_agent()


def _register(day: Day, web: WebHost) -> str:
    """Register the web server of a host, as an application does when it is ready. Return the ID."""
    id = f"web-{_draw_word(day)}"
    day.command(web, "services", "register", "web", f"-id={id}", f"-port={WEB_PORT}", "-http=/health", "-tag=day")
    return id


def _list_ids(day: Day, web: WebHost, *flags: str) -> list[str]:
    """Return the IDs of the instances of a host that the agent of the balancer knows."""
    rows = json.loads(day.world.balancer.command("services", *flags, "-format=json").stdout)["services"]
    return [row["id"] for row in rows if row["node"] == web.name]


def _await_passing(day: Day, web: WebHost, id: str) -> None:
    eventually(lambda: id in _list_ids(day, web, "-passing"), DEADLINE_S, f"{id} passes on {web.name}")


@contextmanager
def _registering(day: Day, webs: Sequence[WebHost]) -> Iterator[dict[WebHost, str]]:
    """Replace the configured service of these hosts by a registered instance, whose IDs the block gets and updates."""
    configured, ids = webs[0].settings["services"], {}

    for web in webs:
        web.configure(registration=True)
        web.restart_agent()
        ids[web] = _register(day, web)
        _await_passing(day, web, ids[web])
        web.configure(services=[])
        web.reload_agent()
    day.settle()
    yield ids
    for web in webs:
        web.configure(services=configured)
        web.reload_agent()
        _await_passing(day, web, "web")
        day.command(web, "services", "deregister", ids[web])


@operation
def registered_instance(day: Day) -> None:
    """Restart the agent of an instance. Then deregister the instance, restart its server, and register it anew."""
    web = day.pick_web()
    with _registering(day, [web]) as ids:
        web.restart_agent()
        day.settle()
        day.command(web, "services", "deregister", ids[web])
        web.is_drained = True
        day.settle()
        web.kill_server()
        web.start_server()
        ids[web] = _register(day, web)
        web.is_drained = False
        day.settle()


@operation
def only_registered_instances(day: Day) -> None:
    """No instance is a tag, while all agents restart at once and a release is deployed."""
    with _registering(day, day.world.webs):
        at_once(Host.restart_agent, day.world.hosts)
        day.settle()
        _roll_out(day, _draw_word(day))
        day.settle()


@operation
def containers(day: Day) -> None:
    """Serve requests from a container. Restart `serfmp containers` and the agent, and replace the container."""
    web = day.pick_web()
    configured = web.settings["services"]
    web.configure(registration=True)
    web.restart_agent()

    def start_container(port: int) -> str:
        """Start a release of its own, so that the pages show which server answers. Return the ID of its instance."""
        web.port, web.release = port, _draw_word(day)
        id = engine.start_container(port, page=f"{web.name} {web.release}")
        _await_passing(day, web, id)
        return id

    def retire_container(id: str) -> None:
        day.command(web, "services", "maintenance", id)
        day.settle()
        engine.stop_container(id)
        eventually(lambda: id not in _list_ids(day, web), RIGHT_AFTER_S, f"{id} is removed")

    with running_engine(web) as engine:
        first = start_container(WEB_PORT + 1)
        web.configure(services=[])
        web.reload_agent()
        day.settle()

        day.note("the agent restarts while serfmp containers is away")
        engine.kill_command()
        web.restart_agent()
        day.settle()
        engine.start_command()
        day.settle()

        day.note("the agent restarts under serfmp containers, which must then register the replacement")
        web.restart_agent()
        second = start_container(WEB_PORT + 2)
        retire_container(first)

        web.configure(services=configured)
        web.reload_agent()
        _await_passing(day, web, "web")
        web.port, web.release = WEB_PORT, day.world.release
        retire_container(second)


@operation
def restart_web_agents(day: Day) -> None:
    at_once(Host.restart_agent, day.world.webs)


@operation
def restart_all_agents(day: Day) -> None:
    at_once(Host.restart_agent, day.world.hosts)


@operation
def only_instance(day: Day) -> None:
    """Try to deploy the last passing instance, and restart its agent. It must stay in service."""
    only = day.pick_web()
    others = [web for web in day.world.webs if web is not only]
    for web in others:
        _drain(day, web)
    day.settle()
    refused = _deploy_command(_draw_word(day), f"-node={only.name}")
    day.command(day.world.balancer, *refused, code=NOT_STARTED, says="last passing")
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
    """Also write on the host that is cut off. The writes must not report success, and must spread afterwards."""
    with day.world.without_ports(day.world.balancer):
        ends = time.monotonic() + CUT_OFF_S
        # The other members seem alive at the first write, and failed at the second.
        alone = f"on 1 of {len(day.world.hosts)}"
        _write(day, day.world.balancer, "app/color", "-wait", "-timeout=2s", code=1, says=alone)
        let_pass(ends - time.monotonic())
        _write(day, day.world.balancer, "app/size", "-wait", "-timeout=2s", code=1, says=alone)
        day.command(day.world.balancer, "doctor", code=1)
        assert day.world.balancer.read_told() == [], "the handler has not been told that the web hosts are lost"


@operation
def two_balancers_are_cut_off(day: Day) -> None:
    world = day.world
    twin = world.add_twin()
    twin.start_agent()
    day.settle()
    with world.without_gossip_between([twin, world.balancer], world.webs):
        let_pass(CUT_OFF_S)
        assert ask_health(twin) == [web.name for web in world.webs], "the second balancer has lost its list"
    day.settle()
    twin.stop_agent()
    world.retire(twin)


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
    tag = _draw_word(day)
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
        web.reload_agent(is_refused=True)
        day.command(web, "reload", code=1)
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
    _roll_out(day, _draw_word(day))


@operation
def paused_deploy(day: Day) -> None:
    release = _draw_word(day)
    day.command(day.world.balancer, *_deploy_command(release, "-pause"), code=PAUSED)
    day.world.webs[0].release = release
    day.settle()
    day.command(day.pick_web(), "rollout", "-resume", "deploy")
    _record_release(day, release)


@operation
def aborted_deploy(day: Day) -> None:
    """No host may ever get the release, not even by a later `-resume`."""
    balancer, canary = day.world.balancer, day.world.webs[0]
    words = _deploy_command(_draw_word(day), "-drain=10m", "-format=json")
    with day.meanwhile(balancer, *words, code=NOT_OK) as rollout:
        canary.is_drained = True
        day.settle(within_s=CANARY_S)
        day.command(day.pick_web(), "rollout", "-abort", "deploy")
        canary.is_drained = False
    day.settle()
    day.command(day.pick_web(), "rollout", "-resume", json.loads(rollout.result())["id"], code=NOT_OK, says="ended")


@operation
def bad_release(day: Day) -> None:
    balancer, canary = day.world.balancer, day.world.webs[0]
    words = _deploy_command(BAD_RELEASE, "-gate=5s", "-format=json")
    bad = json.loads(day.command(balancer, *words, code=NOT_OK))["id"]
    canary.release = BAD_RELEASE
    day.settle()
    day.command(balancer, "rollout", "-show", bad, code=NOT_OK)
    _roll_out(day, day.world.release, "-replace")
    day.command(balancer, "rollout", "-resume", bad, f"-skip={canary.name}", code=NOT_OK, says="ended")


@operation
def canary_dies_during_soak(day: Day) -> None:
    release, canary = _draw_word(day), day.world.webs[0]
    with day.meanwhile(day.world.balancer, *_deploy_command(release, "-soak=1m"), code=NOT_OK, says="unhealthy"):
        canary.release = release
        day.settle(within_s=CANARY_S)
        with day.requests_may_fail(then_s=DEAD_SERVICE_S):
            canary.kill_server()
    day.settle()
    canary.start_server()
    canary.is_drained = True
    let_pass(RECOVERY_S)
    day.settle()
    day.command(
        day.world.balancer, *_deploy_command(day.world.release, "-replace", f"-node={canary.name}", "-keep=false")
    )
    canary.release, canary.is_drained = day.world.release, False


@operation
def deploy_with_dead_service(day: Day) -> None:
    """Mend a host by a release. It must go first, although its name is the last."""
    release, (*others, dead) = _draw_word(day), day.world.webs
    with day.requests_may_fail(then_s=DEAD_SERVICE_S):
        dead.kill_server()
    day.settle()
    with day.meanwhile(day.world.balancer, *_deploy_command(release)):
        eventually(lambda: dead.has_installed(release), CANARY_S, f"{dead.name} has the release")
        assert not any(web.has_installed(release) for web in others), f"{dead.name} was not the first"
        dead.start_server()
    _record_release(day, release)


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
            verdict = day.command(day.pick_web(), "doctor", code=1)  # other hosts only warn
            assert "web" in verdict.partition("\n")[0], f"the first line of doctor does not name web:\n{verdict}"
            day.world.database.touch()


@operation
def lost_host(day: Day) -> None:
    """Also deploy, which must name the failed member and go on. The host catches up after its return."""
    web = day.pick_web()
    with day.requests_may_fail(then_s=LOST_HOST_S):
        web.lose()
    day.settle()
    release = _draw_word(day)
    day.command(
        day.world.balancer, *_deploy_command(release, f"-node={web.name}|web.*"), code=NOT_STARTED, says="-skip"
    )
    _roll_out(day, release, says=web.name)
    web.network.reconnect()
    web.start_server()
    web.start_agent()
    _await_catching_up(day)


@operation
def two_hosts_are_cut_off_from_a_deploy(day: Day) -> None:
    """They serve the old release when the partition ends, and must catch up one after the other."""
    world = day.world
    _grow_to(day, 4)
    away = world.webs[-2:]
    with world.without_gossip_between(away, [host for host in world.hosts if host not in away]):
        let_pass(2 * LOST_HOST_S)
        _roll_out(day, _draw_word(day), says=away[0].name)
    _await_catching_up(day)


@operation
def killed_deploy(day: Day) -> None:
    """Kill the command and its agent after the canary. Another host resumes, and a later host gets the release."""
    world, release = day.world, _draw_word(day)
    balancer, command = world.balancer, [sys.executable, "-P", "-m", "serfmp", *_deploy_command(release)]
    balancer.spawn("deploy", command, {"PYTHONPATH": str(balancer.checkout)})
    eventually(lambda: world.webs[0].has_installed(release), CANARY_S, "the canary has the release")
    balancer.kill("deploy")
    balancer.end_agent("SIGKILL", is_restart=True)
    balancer.start_agent()
    let_pass(WATCH_RETRY_S)  # longer than the drain, which Traefik would miss
    day.command(day.pick_web(), "rollout", "-resume", "deploy")
    _record_release(day, release)
    retired_host(day)


@operation
def fleet_grows_to_ten(day: Day) -> None:
    """Add hosts that serve the release of their image until they have caught up."""
    _roll_out(day, _draw_word(day))
    _grow_to(day, 10)
    for web in day.world.webs[3:]:
        _drain(day, web)
    day.settle()
    for web in day.world.webs[3:]:
        web.stop_agent()
        day.world.retire(web)


@operation
def new_host(day: Day) -> None:
    """Open the firewall only after the start. The agent must never say that an existing key is missing."""
    if len(day.world.webs) > 3:
        retired_host(day)
    _write(day, day.world.balancer, "app/color", "-wait")
    web = day.world.add_web()
    with day.world.without_ports(web):
        web.start_agent()
        day.command(web, "value", "get", "app/color", code=UNSURE)

    def has_value() -> bool:
        result = web.command("value", "get", "app/color")
        assert result.returncode in {0, UNSURE}, f"value get exits with {result.returncode}: {result.stderr}"
        return result.stdout == day.world.values["app/color"]

    eventually(has_value, RIGHT_AFTER_S, f"{web.name} has the value")
    _await_catching_up(day)


@operation
def retired_host(day: Day) -> None:
    if len(day.world.webs) == 3:
        new_host(day)
        day.settle()
    web = day.world.webs[-1]
    web.stop_agent()
    day.settle()
    day.world.retire(web)


def _grow_to(day: Day, count: int) -> None:
    while len(day.world.webs) < count:
        day.world.add_web().start_agent()
    _await_catching_up(day)
    day.settle()


def _terminate(day: Day, webs: Sequence[WebHost]) -> None:
    """Switch hosts off without a leave. The first host is never among them, so that one seed stays."""
    with day.requests_may_fail(then_s=LOST_HOST_S * len(webs)):
        for web in webs:
            day.note(f"{web.name} is terminated")
            day.world.retire(web)
    day.settle(within_s=LOST_HOST_S * len(webs) + BALANCER_S)


@operation
def hosts_are_replaced(day: Day) -> None:
    """Terminate more hosts than half of the fleet, one by one. The last is pruned while another agent is off."""
    world = day.world
    for _ in range(3):
        _grow_to(day, 4)
        _terminate(day, [world.webs[1]])
        day.command(world.balancer, "value", "get", "app/none", code=1)
        _write(day, world.balancer, "app/color", "-wait-applied", says=world.retired[-1].name)
    returning = world.webs[-1]
    _grow_to(day, 4)
    returning.end_agent("SIGKILL", is_restart=True)
    returning.status = "failed"
    _terminate(day, [world.webs[1]])
    removed = day.command(world.balancer, "force-leave", "-failed", "-prune").split()
    assert {returning.name, world.retired[-1].name} <= set(removed), f"not all failed members are removed: {removed}"
    returning.start_agent()


@operation
def deploy_while_the_fleet_changes(day: Day) -> None:
    """One host leaves after its run, one is terminated before its turn, and one is added. The deploy must succeed."""
    world, release = day.world, _draw_word(day)
    _grow_to(day, 5)
    first, done, *_, waiting = world.webs
    with day.meanwhile(world.balancer, *_deploy_command(release), says=f"{waiting.name} (failed)"):
        with day.requests_may_fail(then_s=LOST_HOST_S):
            eventually(lambda: first.has_installed(release), CANARY_S, f"{first.name} has the release")
            world.retire(waiting)
        _write(day, world.balancer, "app/color", "-wait-applied", "-timeout=30s")
        eventually(lambda: world.webs[2].has_installed(release), CANARY_S, f"{done.name} is done")
        _drain(day, done)
        let_pass(BALANCER_S)
        done.stop_agent()
        world.retire(done)
        _record_release(day, release)
        world.add_web().start_agent()
    _await_catching_up(day)
    _write(day, world.balancer, "app/size", "-wait-applied")


@operation
def fleet_shrinks_to_half(day: Day) -> None:
    """Also deploy, which must be refused with a way on that works at once."""
    world, release = day.world, _draw_word(day)
    _grow_to(day, 5)
    _terminate(day, day.random.sample(world.webs[1:], 3))
    day.command(world.balancer, *_deploy_command(release), code=NOT_STARTED, says="force-leave -failed")
    day.command(world.balancer, "force-leave", "-failed")
    _roll_out(day, release)
    _grow_to(day, 3)


@operation
def first_host_is_rebuilt(day: Day) -> None:
    """Rebuild it without seeds. It must neither export an empty backup, nor replace a value by a default."""
    world, first = day.world, day.world.webs[0]
    _write(day, world.balancer, "app/color", "-wait")
    first.stop_agent()
    day.settle()
    first.rebuild()
    first.configure(retry_join=[])
    first.start_agent()
    first.configure(retry_join=world.seeds)
    day.command(first, "value", "export", says=world.values["app/color"])
    day.command(first, "value", "set", "app/color", "default", "-if-missing", "-wait", says="Kept")
    _await_catching_up(day)
    day.settle()
    first.restart_agent()


@operation
def change_and_restore_values(day: Day) -> None:
    world, backup = day.world, day.world.directory / "backup.json"
    everywhere = f"on {len(world.hosts)} of {len(world.hosts)}"
    _write(day, day.pick_web(), "app/color", "-wait")
    _write(day, day.pick_web(), "app/size", "-wait-applied", says=everywhere)
    _assert_applied(day)
    backup.write_text(day.command(world.balancer, "value", "export", "app/"))
    exported = dict(world.values)
    _write(day, day.pick_web(), "app/color")
    _write(day, day.pick_web(), "app/mistake")
    day.command(day.pick_web(), "value", "delete", "app/size")
    del world.values["app/size"]
    day.settle()
    day.command(day.pick_web(), "value", "import", str(backup), "-prune", "-wait-applied")
    world.values = exported
    _assert_applied(day)


@operation
def new_key(day: Day) -> None:
    host = day.pick_web()
    old, day.world.key = day.world.key, day.command(host, "keygen").strip()
    day.command(host, "keys", f"-use={day.world.key}", code=1)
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
