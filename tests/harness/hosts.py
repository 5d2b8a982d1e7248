"""Hosts with real systemd, for tests of the package and of the tutorial. Needs root.

A host is systemd as the first process of its own namespaces, on an overlay of this machine's root file system. So it
has the programs of this machine, but none of its services, and an empty /tmp. What it writes stays in memory. A bridge
without a route out joins the hosts, which know each other by name.

    with hosts("web1", "web2") as (web1, web2):
        web1.copy(package, "/root/serfmp.deb")
        web1.run("apt-get install -y ./serfmp.deb")

With `releases={"web2": "debian11"}`, a host has the root file system of a release in `roots.py` instead.

For trials by hand, `python -m tests.harness.hosts DIRECTORY web1 web2` runs hosts until it is ended. Meanwhile
`DIRECTORY/web1` is a shell on that host, and `DIRECTORY/web1 -c COMMAND` runs a command there. `web2=debian11`
selects a release.
"""

from __future__ import annotations

import ipaddress
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest

from tests.harness.cgroups import find_own_cgroup
from tests.harness.programs import has_root, require
from tests.harness.roots import find_root
from tests.harness.routed_hosts import in_network_of
from tests.harness.waiting import eventually, let_pass

BOOT = Path(__file__).with_name("hosts_boot.sh")

GATEWAY = "10.0.0.254"
"""The address of the bridge. Nothing lies behind it."""

FIRST_ADDRESS = ipaddress.IPv4Address("10.0.0.1")

DEADLINE_S = 120.0
"""Maximum seconds of a boot, a shutdown or a command."""

ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "USER": "root", "LANG": "C.UTF-8"}

DROPPED_CAPABILITIES = (
    "-sys_module,-sys_time,-sys_boot,-sys_rawio,-sys_pacct,-mknod,-syslog,-wake_alarm,-block_suspend,"
    "-audit_control,-audit_read,-mac_admin,-mac_override"
)
"""What root may not do on a host, because no namespace confines it."""

# All hosts are inside the pid namespace of `cat`. It ends with its input, so also if the test is killed, and the kernel
# then ends the hosts. Their disks are in its /run.
SWITCH = f"""
unshare --net --mount --pid --fork --mount-proc sh -ec '
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add switch address 02:00:00:00:00:fe up type bridge
    ip address add {GATEWAY}/24 dev switch
    echo ready
    exec cat'
# The `nsenter` of a command is in the cgroup of its host, but outside the namespace. So it ends a moment later.
timeout {DEADLINE_S} sh -c 'until find "$0" -depth -type d -delete 2>/dev/null; do sleep 0.1; done' "$1"
"""


@contextmanager
def hosts(*names: str, releases: Mapping[str, str] | None = None) -> Iterator[list[Host]]:
    """Boot a host for each name, with the addresses 10.0.0.1, 10.0.0.2 and so on. They end with the block."""
    require("ip", "systemd-analyze")
    if not has_root():
        pytest.skip("hosts with systemd need root")
    addresses = {name: FIRST_ADDRESS + index for index, name in enumerate(names)}
    roots = {name: find_root(release) for name, release in (releases or {}).items()}
    with ExitStack() as stack:
        switch = Switch(stack, addresses)
        booted = [Host(switch, name, roots.get(name, Path("/"))) for name in names]
        for host in booted:
            host.power_on()
        for host in booted:
            host.wait_until_booted()
        yield booted


class Switch:
    """The namespaces around all hosts, with the bridge and the disks. They exist until `stack` is closed."""

    def __init__(self, stack: ExitStack, addresses: dict[str, ipaddress.IPv4Address]) -> None:
        self.addresses = addresses
        if (own := find_own_cgroup()) is None:
            pytest.skip("hosts with systemd need cgroups of version 2")
        self.cgroup = Path(tempfile.mkdtemp(prefix="hosts-", dir=own))
        self.started: list[subprocess.Popen[bytes]] = []
        stack.callback(self._reap)
        # Its own session keeps Ctrl-C from ending the shell before it has removed the cgroups.
        keeper = subprocess.Popen(
            ["sh", "-c", SWITCH, "sh", self.cgroup],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        stack.enter_context(keeper)
        assert keeper.stdout is not None
        assert keeper.stdout.readline() == b"ready\n", "this machine does not allow namespaces or bridges"
        self.pid = psutil.Process(keeper.pid).children(recursive=True)[-1].pid
        self.prefix = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--pid"]

    def _reap(self) -> None:
        for process in self.started:
            process.wait(DEADLINE_S)

    def run(self, script: str) -> None:
        """Run a shell script beside the bridge."""
        subprocess.run([*self.prefix, "sh", "-ec", script], check=True, timeout=DEADLINE_S)

    def entered(self) -> AbstractContextManager[None]:
        """Move this thread to the bridge. Sockets and threads that it creates meanwhile reach all hosts."""
        return in_network_of(self.pid)


class Host:
    """One host. Its commands run as root in /root."""

    def __init__(self, switch: Switch, name: str, root: Path = Path("/")) -> None:
        self.switch = switch
        self.name = name
        self._root = root
        self.address = str(switch.addresses[name])
        self._link = f"to-{self.address}"
        self._boots = 0
        self._power: subprocess.Popen[bytes] | None = None
        self._pid = 0

    @property
    def _cgroup(self) -> Path:
        """Each boot has its own, because a command that overlaps a reboot can keep the previous one busy."""
        return self.switch.cgroup / f"{self.name}-{self._boots}"

    @property
    def prefix(self) -> list[str]:
        """The words that run a program on this host, until its next boot."""
        return [
            *in_cgroup(self._cgroup / "init.scope"),
            *("nsenter", f"--target={self._pid}", "--all"),
            *("setpriv", "--bounding-set", DROPPED_CAPABILITIES),
            *("env", "--ignore-environment", "--chdir=/root"),
            *(f"{name}={value}" for name, value in ENVIRONMENT.items()),
        ]

    @property
    def is_off(self) -> bool:
        """Whether the host has shut down, for example after its command `reboot`."""
        return self._power is None or self._power.poll() is not None

    def attempt(
        self, script: str, *, stdin: str = "", timeout_s: float = DEADLINE_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a script with `bash -e`, and return its exit code and outputs."""
        command = [*self.prefix, "bash", "-ec", script]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False)

    def run(self, script: str, *, stdin: str = "", timeout_s: float = DEADLINE_S) -> str:
        """Run a script that must succeed, and return its standard output."""
        done = self.attempt(script, stdin=stdin, timeout_s=timeout_s)
        assert done.returncode == 0, f"{self.name}: exit code {done.returncode}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def write(self, path: str, content: str | bytes, mode: int = 0o644) -> None:
        """Create or replace a file, and the directories above it."""
        data = content.encode() if isinstance(content, str) else content
        command = [*self.prefix, "install", "-D", f"--mode={mode:o}", "/dev/stdin", path]
        subprocess.run(command, input=data, check=True, timeout=DEADLINE_S)

    def copy(self, source: Path, path: str) -> None:
        """Copy a file of this machine to the host, with its mode."""
        self.write(path, source.read_bytes(), source.stat().st_mode & 0o777)

    def journal(self, *units: str) -> str:
        """Return the log of these units, or of the whole host, over all boots."""
        return self.run(shlex.join(["journalctl", "--output=short-precise", *(f"--unit={unit}" for unit in units)]))

    def entered(self) -> AbstractContextManager[None]:
        """Move this thread to the host's network. Sockets and threads that it creates meanwhile stay there."""
        return in_network_of(self._pid)

    def lose_link(self) -> None:
        """Drop all packets from and to this host, which does not see why."""
        self.switch.run(f"ip link set {self._link} nomaster")

    def reconnect(self) -> None:
        """Undo `lose_link`."""
        self.switch.run(f"ip link set {self._link} master switch")

    def add_address(self, address: str) -> None:
        """Give the host another address, until its next boot."""
        self.run(f"ip address add {address}/24 dev eth0")

    def replace_address(self, address: str) -> None:
        """Change the host's main address, as a new DHCP lease does. /etc/hosts keeps the old one."""
        self.run(f"""
            ip address delete {self.address}/24 dev eth0
            ip address add {address}/24 dev eth0
            ip route replace default via {GATEWAY}
        """)
        self.address = address

    def reboot(self) -> None:
        """Shut down in order, and boot with the same files."""
        os.kill(self._pid, signal.SIGRTMIN + 5)  # systemd's signal for a reboot
        self.boot_again()

    def cut_power(self) -> None:
        """End all processes at once, without a last packet. `boot_again` undoes it."""
        self.lose_link()
        os.kill(self._pid, signal.SIGKILL)

    def boot_again(self) -> None:
        """Wait until the host is off, as after its command `reboot`, and boot it."""
        assert self._power is not None
        self._power.wait(DEADLINE_S)
        self.switch.run(f"ip link delete {self._link}; ip netns delete {self.name}")
        self.power_on()
        self.wait_until_booted()

    def power_on(self) -> None:
        """Connect the host and start its systemd."""
        # The hardware address outlasts a reboot, since the neighbors remember it.
        hardware = "02:00:" + self.switch.addresses[self.name].packed.hex(":")
        self.switch.run(f"""
            ip netns add {self.name}
            ip link add {self._link} up master switch type veth peer name eth0 address {hardware} netns {self.name}
            ip -netns {self.name} link set lo up
            ip -netns {self.name} link set eth0 up
            ip -netns {self.name} address add {self.address}/24 dev eth0
            ip -netns {self.name} route add default via {GATEWAY}
        """)
        self._boots += 1
        self._cgroup.mkdir()
        command = [
            *self.switch.prefix,
            *("nsenter", f"--net=/run/netns/{self.name}"),
            *("unshare", "--pid", "--fork", "--mount", "--uts", "--ipc"),
            # Only systemd itself may be in the cgroup that becomes the root of its namespace.
            *in_cgroup(self._cgroup),
            *("unshare", "--cgroup", "bash", "-c", BOOT.read_text(), BOOT.name),
            *(f"/run/disks/{self.name}", self.name, DROPPED_CAPABILITIES, str(self._root)),
        ]
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in self.switch.addresses.items())]
        environment = ENVIRONMENT | {"HOSTS": "\n".join(lines)}
        self._power = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
        self.switch.started.append(self._power)

    def wait_until_booted(self) -> None:
        """Wait until systemd has started all enabled units, or they have failed."""
        self._pid = eventually(self._find_systemd, DEADLINE_S, f"systemd runs on {self.name}")
        eventually(self._has_booted, DEADLINE_S, f"{self.name} has booted", interval_s=0.1)

    def _find_systemd(self) -> int:
        assert not self.is_off, f"{self.name} did not boot; see the standard error"
        members = self._cgroup / "init.scope" / "cgroup.procs"
        pids = members.read_text().split() if members.exists() else []
        return next((int(pid) for pid in pids if _is_first_process(pid)), 0)

    def _has_booted(self) -> bool:
        return self.attempt("systemctl is-system-running --wait").stdout.strip() in ("running", "degraded")


def _is_first_process(pid: str) -> bool:
    """Return whether a process has the id 1 in its own namespace."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    return any(line.startswith("NSpid:") and line.split()[-1] == "1" for line in lines)


def in_cgroup(cgroup: Path) -> list[str]:
    """Return the words that run a program in a cgroup."""
    return ["sh", "-ec", 'echo 0 >"$0/cgroup.procs"; exec "$@"', str(cgroup)]


def _serve(directory: Path, arguments: list[str]) -> None:
    """Run hosts with a shell for each in `directory`, and boot those again that go down."""
    directory.mkdir(parents=True, exist_ok=True)
    releases = dict(argument.split("=") for argument in arguments if "=" in argument)
    with hosts(*(argument.partition("=")[0] for argument in arguments), releases=releases) as booted:
        while True:
            for host in booted:
                if host.is_off:
                    host.boot_again()
                shell = directory / host.name
                text = f'#!/bin/sh\nexec {shlex.join(host.prefix)} bash "$@"\n'
                if not shell.exists() or shell.read_text() != text:
                    shell.write_text(text)
                    shell.chmod(0o700)
                    print(f"{shell} is a shell on {host.address}", flush=True)  # noqa: T201
            let_pass(1)


if __name__ == "__main__":
    _serve(Path(sys.argv[1]), sys.argv[2:])
