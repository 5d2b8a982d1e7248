"""An emulated machine with Debian 12 and its own kernel, on the bridge of `hosts`. Needs root, but not KVM.

It shows what hosts in namespaces cannot: a reboot of the kernel, the OOM killer, and the loss of unsaved data.

    with hosts("lb") as (lb,), machine(lb.switch, package, directory) as web1:
        web1.run("serfmp init")

The emulation is many times slower than this machine. So the clock of the guest counts its instructions, and the guest's
own timeouts do not depend on our load. Other hosts do see it answer late.
"""

from __future__ import annotations

import base64
import hashlib
import platform
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import pytest

from tests.harness.agents import ROOT
from tests.harness.hosts import Switch
from tests.harness.programs import require
from tests.harness.waiting import eventually

IMAGES = ROOT / "build/machine-images"

NAME = "web1"
ADDRESS = "10.0.0.2"
SHELL_PORT = 2222
MEMORY_MIB = 768

DEADLINE_S = 400.0
"""Maximum seconds of a boot, or of the silence of a command."""

PACKAGES = "linux-image-cloud-amd64,systemd-sysv,udev,kmod,ifupdown,iproute2,procps,dbus,polkitd,python3.11,nginx"

FILES = {
    "etc/hostname": f"{NAME}\n",
    "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {NAME}\n",
    "etc/resolv.conf": "",
    "etc/apt/sources.list": "",
    # By default, ext4 saves a file that is renamed over another. That would hide a missing fsync.
    "etc/fstab": "/dev/vda / ext4 errors=remount-ro,noauto_da_alloc 0 1\n",
    "etc/network/interfaces": f"auto lo eth0\niface lo inet loopback\niface eth0 inet static\naddress {ADDRESS}/24\n",
    # Cheaper than SSH. It gets a script as one line of base64, and sends the exit code as its last line.
    "usr/local/lib/test-shell": 'read -r line\nbash -ec "$(echo "$line" | base64 -d)" 2>&1\nprintf "\\n%d" $?\n',
    "etc/systemd/system/test-shell.socket": (
        f"[Socket]\nListenStream={SHELL_PORT}\nAccept=yes\n[Install]\nWantedBy=sockets.target\n"
    ),
    "etc/systemd/system/test-shell@.service": (
        "[Unit]\nCollectMode=inactive-or-failed\n"
        "[Service]\nExecStart=/bin/sh /usr/local/lib/test-shell\nStandardInput=socket\nWorkingDirectory=/root\n"
        "IgnoreSIGPIPE=no\nLogLevelMax=warning\n"
    ),
}

# Debian's default has all drivers, and takes long to build and to unpack.
SMALL_INITRD = """
    mkdir -p "$1/etc/initramfs-tools/conf.d"
    printf 'MODULES=list\\nCOMPRESS=gzip\\n' >"$1/etc/initramfs-tools/conf.d/small"
    printf 'virtio_pci\\nvirtio_blk\\next4\\n' >"$1/etc/initramfs-tools/modules"
"""

FINISH_IMAGE = """
    chroot root dpkg --install /root/serfmp.deb
    systemctl --root=root enable test-shell.socket
    systemctl --root=root mask timers.target getty.target e2scrub_reap.service
    mkdir image
    cp root/boot/vmlinuz-* image/kernel
    cp root/boot/initrd.img-* image/initrd
    mke2fs -q -t ext4 -d root image/disk 3G
"""

KERNEL_ARGUMENTS = (
    "root=/dev/vda ro net.ifnames=0",
    # The console also has the journal of a machine that hangs, or has lost its power.
    "console=ttyS0 quiet systemd.journald.forward_to_console=1",
    # These save time. With fixed addresses, QEMU translates the code of a library once, and not for each process.
    "norandmaps nokaslr mitigations=off tsc=reliable cryptomgr.notests init_on_alloc=0",
)


@contextmanager
def machine(switch: Switch, package: Path, directory: Path) -> Iterator[Machine]:
    """Boot a machine on which this package of serfmp is installed. `directory` gets its disk and its console."""
    require("qemu-system-x86_64", "mmdebstrap", "mkfs.ext4")
    if platform.machine() != "x86_64":
        pytest.skip("needs Linux on x86-64")
    booted = Machine(switch, _find_image(package), directory)
    try:
        booted.power_on()
        yield booted
    finally:
        print(booted.read_console())  # noqa: T201  for a boot that has failed
        booted.cut_power()
        booted.disk.unlink()


class Machine:
    """One machine. Its commands run as root in /root, as those of a `Host`."""

    name = NAME
    address = ADDRESS

    def __init__(self, switch: Switch, image: Path, directory: Path) -> None:
        self.switch = switch
        self.disk = directory / "disk"
        self._image = image
        self._console = directory / "console"
        self._console_read = 0
        self._qemu: subprocess.Popen[bytes] | None = None
        self._console.touch()
        subprocess.run(["cp", "--sparse=always", image / "disk", self.disk], check=True)
        switch.run("ip tuntap add machine mode tap; ip link set machine up master switch")

    def power_on(self) -> None:
        """Start the machine, and wait until it has booted."""
        command = [
            *("setpriv", "--pdeathsig=KILL", "qemu-system-x86_64", "-nodefaults", "-display", "none"),
            # One instruction takes a nanosecond.
            *("-accel", "tcg,tb-size=512", "-icount", "shift=0", "-m", str(MEMORY_MIB)),
            *("-kernel", self._image / "kernel", "-initrd", self._image / "initrd"),
            *("-append", " ".join(KERNEL_ARGUMENTS)),
            # Our page cache outlasts QEMU, so it can stand for the disk.
            *("-drive", f"file={self.disk},format=raw,if=virtio,cache=unsafe"),
            *("-netdev", "tap,id=lan,ifname=machine,script=no,downscript=no"),
            *("-device", "virtio-net-pci,netdev=lan,romfile=", "-device", "virtio-rng-pci", "-serial", "stdio"),
        ]
        with self.switch.entered(), self._console.open("ab") as console:
            self._qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=console, stderr=console)
        eventually(
            self._has_booted, DEADLINE_S, f"{NAME} has booted", ignoring=(OSError,), interval_s=1, is_patient=True
        )

    def _has_booted(self) -> bool:
        assert self._qemu is not None
        assert self._qemu.poll() is None, "QEMU has ended; see the console"
        return self.attempt("systemctl is-system-running --wait").stdout.strip() in ("running", "degraded")

    def cut_power(self) -> None:
        """End the machine at once. It loses all that its kernel has not sent to the disk. `power_on` undoes it."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()

    @contextmanager
    def running(self, script: str, *, stdin: str | bytes = "", timeout_s: float = DEADLINE_S) -> Iterator[BinaryIO]:
        """Start a script with `bash -e`. Provide its outputs as one stream, with the exit code as the last line."""
        data = stdin.encode() if isinstance(stdin, str) else stdin
        with self.switch.entered():
            connection = socket.create_connection((ADDRESS, SHELL_PORT), timeout=30)
        with connection, connection.makefile("rb") as output:
            connection.settimeout(timeout_s)
            connection.sendall(base64.b64encode(script.encode()) + b"\n" + data)
            connection.shutdown(socket.SHUT_WR)
            yield output

    def attempt(
        self, script: str, *, stdin: str | bytes = "", timeout_s: float = DEADLINE_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a script, and return its exit code and output."""
        with self.running(script, stdin=stdin, timeout_s=timeout_s) as stream:
            received = stream.read().decode(errors="replace")
        output, _, code = received.rpartition("\n")
        if not code.isdecimal():
            raise ConnectionError(f"{NAME}: the shell has ended early: {script}\n{received}")
        return subprocess.CompletedProcess(script, int(code), output)

    def run(self, script: str, *, stdin: str | bytes = "", timeout_s: float = DEADLINE_S) -> str:
        """Run a script that must succeed, and return its output."""
        done = self.attempt(script, stdin=stdin, timeout_s=timeout_s)
        assert done.returncode == 0, f"{NAME}: exit code {done.returncode}: {script}\n{done.stdout}"
        return done.stdout

    def write(self, path: str, content: str | bytes, mode: int = 0o644) -> None:
        """Create or replace a file, so that it survives a power cut."""
        self.run(f"cat >{path}; chmod {mode:o} {path}; sync {path}", stdin=content)

    def read_console(self) -> str:
        """Return what the kernel, the journal and QEMU have printed since the last call."""
        printed = self._console.read_bytes()[self._console_read :]
        self._console_read += len(printed)
        return printed.decode(errors="replace").replace("\r", "")


def _find_image(package: Path) -> Path:
    """Return a directory with a kernel, an initrd and a disk. Build it, unless an earlier run has."""
    recipe = repr((PACKAGES, FILES, SMALL_INITRD, FINISH_IMAGE)).encode()
    image = IMAGES / hashlib.sha256(recipe + package.read_bytes()).hexdigest()[:16]
    if image.exists():
        return image
    shutil.rmtree(IMAGES, ignore_errors=True)
    IMAGES.mkdir(parents=True)
    with tempfile.TemporaryDirectory(dir=IMAGES) as directory:
        root = Path(directory, "root")
        options = ["--variant=apt", f"--include={PACKAGES}", f"--essential-hook={SMALL_INITRD}"]
        # In a namespace, so that no mount stays behind if it is killed.
        _build("unshare", "--mount", "mmdebstrap", *options, "bookworm", root)
        for name, text in FILES.items():
            (root / name).write_text(text)
        shutil.copy(package, root / "root/serfmp.deb")
        _build("env", f"--chdir={directory}", "sh", "-ec", FINISH_IMAGE)
        Path(directory, "image").rename(image)
    return image


def _build(*command: str | Path) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
