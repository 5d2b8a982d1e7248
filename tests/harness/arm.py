"""Debian 12 for arm64, under QEMU's user-mode emulation. Needs root, x86-64 and Linux 6.7 or later.

The kernel passes Arm programs to QEMU through `binfmt_misc`. Since Linux 6.7, a user namespace can have its own
handlers, so nothing is registered for the rest of the machine. The kernel and the network remain those of the caller,
and no systemd runs.

    with arm_system() as system:
        system.run("dpkg --print-architecture")

For trials by hand, `python -m tests.harness.arm FILE...` opens a shell, with copies of the files in /root.
"""

import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.harness.hosts import ENVIRONMENT
from tests.harness.programs import require
from tests.harness.roots import bootstrap

PACKAGES = "ca-certificates,binutils,rpm"
"""What the system has besides apt: enough to build the bundle, but no Python."""

DEADLINE_S = 300.0
"""Maximum seconds of a command."""

# The first process of the namespaces. It exits with its input, so also if the test is killed, and the kernel then kills
# the others. It waits for the map of user IDs, because only programs that start after that have root's capabilities.
FIRST_PROCESS = """
echo started
read -r _
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
cat /usr/lib/binfmt.d/qemu-aarch64.conf >/proc/sys/fs/binfmt_misc/register
echo ready
exec cat
"""


@contextmanager
def emulation() -> Iterator[list[str]]:
    """Provide the words that run a program in namespaces with the emulator. Its processes end with the block."""
    if platform.machine() != "x86_64":
        pytest.skip("needs Linux on x86-64")
    require("qemu-aarch64-static")
    command = ["unshare", "--user", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", FIRST_PROCESS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as unshare:
        assert unshare.stdin is not None
        assert unshare.stdout is not None
        assert unshare.stdout.readline() == b"started\n", "this machine does not allow user namespaces"
        pid = psutil.Process(unshare.pid).children()[0].pid
        for name in ("uid_map", "gid_map"):  # not only root, because packages create users
            Path(f"/proc/{pid}/{name}").write_text("0 0 65536")
        unshare.stdin.write(b"\n")
        assert unshare.stdout.readline() == b"ready\n", "binfmt_misc in a user namespace needs Linux 6.7 or later"
        yield ["nsenter", f"--target={pid}", "--user", "--mount", "--pid"]


@dataclass(frozen=True, slots=True)
class ArmSystem:
    """A root file system, and the words that run a program in it, as root in /root."""

    root: Path
    prefix: list[str]

    def run(self, script: str, timeout_s: float = DEADLINE_S) -> str:
        """Run a script that must succeed, and return its standard output."""
        command = [*self.prefix, "sh", "-ec", script]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=timeout_s, check=False)
        assert done.returncode == 0, f"exit code {done.returncode}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout


@contextmanager
def arm_system() -> Iterator[ArmSystem]:
    """Provide a new copy of the system, which is deleted after the block."""
    with tempfile.TemporaryDirectory(prefix="serfmp-arm-") as directory, emulation() as enter:
        # Its check looks for a handler that is registered for the whole machine.
        mmdebstrap = [*enter, "unshare", "--mount", "mmdebstrap", "--architectures=arm64", "--skip=check/qemu"]
        original = bootstrap("debian12-arm64", "bookworm", PACKAGES, mmdebstrap=mmdebstrap)
        root = Path(directory, "root")
        subprocess.run(["cp", "--archive", original, root], check=True)
        shutil.copy("/etc/resolv.conf", root / "etc")
        for name in ("proc", "dev"):
            subprocess.run([*enter, "mount", "--rbind", f"/{name}", root / name], check=True)
        variables = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
        yield ArmSystem(root, [*enter, "chroot", str(root), "env", "--ignore-environment", "--chdir=/root", *variables])


def _open_shell(files: list[str]) -> None:
    with arm_system() as system:
        for file in files:
            shutil.copy(file, system.root / "root")
        subprocess.run([*system.prefix, "bash"], check=False)


if __name__ == "__main__":
    _open_shell(sys.argv[1:])
