"""The tutorial works as it is written, on four hosts with real systemd, and no request of a visitor fails.

The test adds only what the page asks of its reader: it copies the package and pastes the key.
"""

# ruff: noqa: T201  pytest shows the printed commands and logs if the test fails

from __future__ import annotations

import json
import re

import pytest

from tests.harness.debian import debian_package
from tests.harness.hosts import Host, hosts
from tests.harness.programs import require
from tests.harness.tutorial import (
    DEADLINE_S,
    LATE_HOST,
    PAGE,
    READING,
    Reader,
    await_pages,
    check_invalid_versions,
    list_pages,
    printing_logs_of_a_failure,
    read_sections,
)
from tests.harness.visitors import Request, sending
from tests.harness.waiting import eventually

LATER_VERSION = "99.0"


def test_the_third_server_gets_the_same_task_as_the_others() -> None:
    first, second = re.findall(r"(?ms)^cat > /etc/serfmp/tasks/deploy-web .*?^END$", PAGE)
    assert first == second


def test_every_block_of_the_page_names_its_hosts() -> None:
    blocks = [block for section in read_sections().values() for block in section]
    assert 2 * sum(2 if block.expected else 1 for block in blocks) == PAGE.count("```")


@pytest.mark.parametrize("host", ["lb", "web1", "web2"])
def test_a_host_needs_at_most_three_commands_for_an_encrypted_cluster(host: str) -> None:
    blocks = [block for block in read_sections()["Create a cluster"] if not block.commands.startswith(READING)]
    commands = "".join(block.commands for block in blocks if host in block.hosts)
    assert 0 < len(re.findall(r"\n|;|&&|\|", commands)) <= 3


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.root
@pytest.mark.linux
@pytest.mark.timeout(900)
def test_no_request_fails_while_a_reader_follows_the_tutorial() -> None:
    require("haproxy", "nginx", "curl", "pkaction")
    package, later_package = debian_package(), debian_package(LATER_VERSION)
    with hosts("lb", "web1", "web2", LATE_HOST) as booted, printing_logs_of_a_failure(booted):
        lb, web1, *_ = booted
        reader = Reader(booted)
        reader.start_servers()
        reader.copy_package(package)
        reader.follow("Create a cluster")
        assert json.loads(lb.run("serfmp info -format=json"))["serf"]["encrypted"] == "true"
        reader.follow("Run a service")
        check_other_users(web1)
        reader.follow("Put haproxy in front")

        with lb.switch.entered(), sending(lb.address, {"haproxy": 80}) as requests:
            reader.follow("Deploy")
            await_pages(requests, "v2 on web1", "v2 on web2")
            reader.follow("Roll back")
            await_pages(requests, "v2 on web1", "v2 on web2")
            check_invalid_versions(web1, "readlink /srv/web/current", also=["current"])
            replace_a_slow_deploy(reader)
            reader.follow("Change a value")

            reader.copy_package(later_package)
            follow_upgrade(reader)
            follow_reboot(reader)
            await_pages(requests, "v2 on web1", "v2 on web2")
            follow_change_of_key(reader)
            reader.follow("Add a server")
            assert not reader.unread
            await_pages(requests, "v2 on web1", "v2 on web2", "v2 on web3")

            assert list_pages(requests) == {"v1 on web1", "v1 on web2", "v2 on web1", "v2 on web2", "v2 on web3"}
            roll_back_during_a_patch(reader, requests)

            upgrade_to_an_agent_that_does_not_start(reader)
        assert [request for request in requests if request.error] == []
        check_ordinary_versions(booted[-1])


def check_other_users(host: Host) -> None:
    """Check that the user of a web application can read, and change nothing."""
    as_web = "cd /; runuser -u www-data -- serfmp"
    assert "web2" in host.run(f"{as_web} members")
    assert "web1" in host.run(f"{as_web} services")
    for command in (
        *("keys -list", "rollout deploy-web v1", "value set a b", "tags -set a=b"),
        *("drain", "event a", "query a", "leave"),
    ):
        done = host.attempt(f"{as_web} {command} 2>&1")
        assert done.returncode in {1, 2}, done.stdout
        assert "needs root (sudo)" in done.stdout


def replace_a_slow_deploy(reader: Reader) -> None:
    """Go beyond the page: a rollback ends a deploy that still builds, which must not switch the release later."""
    lb, *servers, _ = reader.hosts.values()
    for host in servers:
        host.run(
            """sed -i '2a if [ $release = v1 ]; then touch /root/builds; sleep 25; fi' /etc/serfmp/tasks/deploy-web"""
        )
    lb.run("systemd-run --unit=slow serfmp rollout deploy-web v1 -service=web -drain=5s")
    eventually(lambda: servers[0].attempt("test -e builds").returncode == 0, 60, "the deploy builds", interval_s=0.2)
    assert "2 ok" in lb.run("serfmp rollout deploy-web v2 -service=web -drain=5s -replace -kill 2>&1")
    for host in servers:
        assert host.run("readlink /srv/web/current; systemctl list-units --quiet 'serfmp-tasks@*'") == "v2\n"


def check_ordinary_versions(host: Host) -> None:
    """Go beyond the page: the task accepts other names for `v2`. It restarts nginx without a drain."""
    for version in ("v2.1-rc1", "2.1.0+build_7", "e3b0c44"):
        host.run(f"ln -s v2 /srv/web/{version}; systemctl reset-failed; /etc/serfmp/tasks/deploy-web", stdin=version)
        assert host.run("readlink /srv/web/current") == f"{version}\n"


def roll_back_during_a_patch(reader: Reader, requests: list[Request]) -> None:
    """Go beyond the page: `v2` turns out to be bad while a patch hangs on the third server."""
    lb, web1, web2, web3 = reader.hosts.values()
    for host in (web1, web2):
        host.run("sed -i /builds/d /etc/serfmp/tasks/deploy-web")
    handlers = 'event_handlers = [{ on = ["rollout:patch"], task = "patch" }, "rollout:migrate=true"]'
    web3.write("/etc/serfmp/patch.toml", handlers)
    # A root task can start a rollout of its own, although it has no SERF_ROLLOUT_ID.
    nested = "env -i /usr/bin/serfmp rollout migrate -node=web3 -service=web -timeout=20s"
    task = f"#!/bin/sh -e\n{nested}\ntouch /root/patching\n"
    web3.write("/etc/serfmp/tasks/patch", task + "while [ -e /root/patching ]; do sleep 0.2; done\n")
    web3.run("chmod +x /etc/serfmp/tasks/patch; systemctl reload serfmp")
    lb.run("systemd-run --unit=patch serfmp rollout patch -node=web3 -service=web -drain=5s")
    eventually(lambda: web3.attempt("test -e patching").returncode == 0, 60, "the patch hangs", interval_s=0.2)

    done = lb.attempt("serfmp rollout deploy-web v1 -rollback 2>&1", timeout_s=DEADLINE_S)
    print(done.stdout)
    assert (done.returncode, "not rolled back: web3" in done.stdout) == (1, True)
    await_pages(requests, "v1 on web1", "v1 on web2")
    web3.run("rm patching")
    await_pages(requests, "v1 on web1", "v1 on web2", "v1 on web3")


def read_agent_starts(reader: Reader) -> dict[str, int]:
    """Return when each agent has started, in microseconds. All hosts have the monotonic clock of this machine."""
    times = reader.ask_all("systemctl show --value --property=ExecMainStartTimestampMonotonic serfmp")
    return {name: int(time) for name, time in times.items()}


def follow_upgrade(reader: Reader) -> None:
    reader.follow("Upgrade serfmp")
    assert set(reader.ask_all("dpkg-query --show --showformat='${Version}' serfmp").values()) == {LATER_VERSION}
    # Each task has begun after the new agent of the host before it had started.
    first_lines = reader.ask_all("journalctl --unit='serfmp-tasks@*' --output=json | grep -m 1 tasks/upgrade")
    began = {name: int(json.loads(line)["__MONOTONIC_TIMESTAMP"]) for name, line in first_lines.items()}
    restarted = read_agent_starts(reader)
    times = [time for name in ("web1", "web2", "lb") for time in (began[name], restarted[name])]
    assert times == sorted(times)


def follow_reboot(reader: Reader) -> None:
    before = reader.ask_all("cat /proc/sys/kernel/random/boot_id")
    reader.follow("Reboot the servers")
    after = reader.ask_all("cat /proc/sys/kernel/random/boot_id")
    assert [name for name in before if before[name] != after[name]] == ["web1", "web2"]
    assert set(reader.ask_all("serfmp value get web/max-age").values()) == {"60"}


def follow_change_of_key(reader: Reader) -> None:
    old_keys = json.loads(reader.hosts["lb"].run("cat /var/lib/serfmp/keyring.json"))
    reader.follow("Rotate the key")
    keyrings = reader.ask_all("cat /var/lib/serfmp/keyring.json").values()
    (new_key,) = {key for keyring in keyrings for key in json.loads(keyring)}
    assert new_key not in old_keys


def upgrade_to_an_agent_that_does_not_start(reader: Reader) -> None:
    """Go beyond the page: the rollout must fail, and leave the other hosts alone."""
    lb, web1, *_ = reader.hosts.values()
    web1.write("/etc/systemd/system/serfmp.service.d/broken.conf", "[Service]\nExecStart=\nExecStart=/bin/false\n")
    before = read_agent_starts(reader)
    done = lb.attempt(f"serfmp rollout upgrade -restart -skip={LATE_HOST} -timeout=8s -format=json")
    print(done.stdout, done.stderr)
    eventually(lambda: "status=1/FAILURE" in web1.journal("serfmp"), 60, "the new agent fails", interval_s=0.5)
    states = {row["node"]: row["state"] for row in json.loads(done.stdout)["nodes"]}
    assert (done.returncode, states["web2"], states["lb"]) == (1, "waiting", "waiting")
    assert states["web1"] != "ok"
    after = read_agent_starts(reader)
    assert [name for name in before if before[name] != after[name]] == ["web1"]
