"""Hosts with systemd are apart from this machine and from each other, and leave nothing behind."""

import subprocess
import uuid
from pathlib import Path

import psutil
import pytest

from tests.harness import processes
from tests.harness.hosts import hosts, in_cgroup

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux]


def test_hosts_are_apart_keep_their_files_and_end_with_the_block() -> None:
    path = f"/etc/{uuid.uuid4()}"
    reach_two = "timeout {} bash -c ': </dev/tcp/two/80' 2>&1"
    with hosts("one", "two") as (one, two):
        assert one.run("hostname; systemctl is-system-running").split() == ["one", "running"]
        assert one.run("cat /etc/machine-id") != two.run("cat /etc/machine-id")
        running = one.run("systemctl list-units --type=service --state=running --plain --no-legend")
        assert {line.split()[0] for line in running.splitlines()} == {"dbus.service", "systemd-journald.service"}
        for mount in ("/proc/sys", "/sys"):
            assert one.run(f"findmnt --noheadings --output=VFS-OPTIONS {mount}").startswith("ro,")

        one.write(path, "kept")
        one.run("touch /run/lost")
        one.reboot()
        assert one.run(f"test ! -e /run/lost; cat {path}") == "kept"
        two.run(f"test ! -e {path}")
        assert not Path(path).exists()

        two.lose_link()
        assert "refused" not in one.attempt(reach_two.format(0.3)).stdout
        two.reconnect()
        assert "refused" in one.attempt(reach_two.format(30)).stdout

        started = processes.tree(psutil.Process())[1:]
        inside = [process for process in started if process.name() == "systemd"]
    assert len(inside) == 2
    assert not any(processes.is_running(process) for process in inside)
    assert not one.switch.cgroup.exists()


def test_a_command_that_is_still_on_its_way_in_spoils_neither_a_reboot_nor_the_end() -> None:
    with hosts("one") as (one,):
        # A command joins the host's cgroup before it enters the namespaces, so it can outlive the host.
        command = [*in_cgroup(one._cgroup / "init.scope"), "sh", "-c", "echo joined; cat; sleep 2"]
        late = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert late.stdout.readline() == b"joined\n"
        one.reboot()
        assert one.run("hostname") == "one\n"
        late.stdin.close()
    with late:
        assert not one.switch.cgroup.exists()
