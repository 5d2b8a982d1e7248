"""A real Podman with its own storage, socket, network, mounts and process IDs. Needs root."""

import contextlib
import os
import shlex
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.harness.discovery import conda_program, own_network
from tests.harness.programs import has_root, require
from tests.harness.waiting import eventually

DEADLINE_S = 60
LIFETIME_S = 1200

# Podman writes to these places whatever its flags say. The containers use no cgroups, and crun does not support every
# layout of them. The shell stays, to reap orphans.
_HOLDER = f"""
for directory in /run /var/lib /var/tmp /dev/shm /sys/fs/cgroup; do mount -t tmpfs none $directory || exit; done
touch "$0/ready"
sleep {LIFETIME_S} & wait
"""

_SETTINGS = """
[containers]
cgroups = "disabled"
default_ulimits = []
default_sysctls = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
compat_api_enforce_docker_hub = false
runtime = "{runtime}"
conmon_path = ["{prefix}/bin/conmon"]
helper_binaries_dir = ["{prefix}/lib/podman"]
[network]
firewall_driver = "iptables"
"""


class Podman:
    """The engine. Its containers run whether or not its API is served at `socket`."""

    def __init__(self, program: str, directory: Path, pid: int) -> None:
        self.socket = directory / "engine.sock"
        self._environment = {"PATH": os.environ["PATH"], "CONTAINERS_CONF": str(directory / "containers.conf")}
        self._policy = Path(program).parents[1] / "etc/containers/policy.json"
        # The API has no flag for the policy, without which it refuses to pull.
        self._environment["HOME"] = str(directory)
        (directory / ".config/containers").mkdir(parents=True)
        shutil.copy(self._policy, directory / ".config/containers")
        self._enter = ["nsenter", f"--target={pid}", "--mount", "--pid"]
        # On the holder's tmpfs, because an overlay cannot be on every file system.
        storage = ["--storage-driver=overlay", "--root=/var/lib/containers", f"--runroot={directory}/run"]
        self._command = [*self._enter, program, *storage]
        self._api: subprocess.Popen[bytes] | None = None

    def run(self, *words: str, check: bool = True) -> str:
        """Run a command of Podman, and return its output."""
        done = subprocess.run(
            [*self._command, *words], env=self._environment, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout.strip()

    def import_image(self, archive: Path, name: str, *instructions: str) -> None:
        """Make an image of an archive, with instructions such as `CMD`."""
        changes = [f"--change={instruction}" for instruction in instructions]
        self.run("import", f"--signature-policy={self._policy}", *changes, str(archive), name)

    def write_docker(self, path: Path, compose: str) -> None:
        """Write a program that stands in for `docker`: Docker's Compose talks to the API, and Podman does the rest."""
        podman = shlex.join(self._command[len(self._enter) :])
        enter = f'{shlex.join(self._enter)} env --chdir="$PWD"'
        build = f"--format=docker --layers=false --signature-policy={self._policy}"
        # A build ignores the settings: it would use cgroups, and ask for higher limits than a machine may allow.
        build += " --runtime-flag=cgroup-manager=disabled --ulimit=nofile=1024:1024 --ulimit=nproc=4096:4096"
        path.write_text(
            "#!/bin/sh\n"
            f"export CONTAINERS_CONF={self._environment['CONTAINERS_CONF']} DOCKER_HOST=unix://{self.socket}\n"
            "verb=$1; shift\n"
            "case $verb in\n"
            f'compose) exec {compose} "$@" ;;\n'
            f'build) exec {enter} {podman} build {build} "$@" ;;\n'
            "update) ;;\n"  # it needs control groups, which this Podman lacks
            f'*) exec {enter} {podman} "$verb" "$@" ;;\n'
            "esac\n"
        )
        path.chmod(0o755)

    def start_web_server(self, name: str, *flags: str, page: str = "") -> str:
        """Start a container that answers HTTP at its port 80 with `page`, or its name. Return its short ID."""
        script = f"echo {page or name} > /index.html; exec /busybox httpd -f -h /"
        words = ["run", "--detach", "--pull=never", "--stop-timeout=0", f"--name={name}", *flags]
        return self.run(*words, "localhost/web", "/busybox", "sh", "-c", script)[:12]

    def start_api(self) -> None:
        """Serve Docker's API."""
        command = [*self._command, "system", "service", "--time=0", f"unix://{self.socket}"]
        self._api = subprocess.Popen(command, env=self._environment)
        eventually(self.socket.exists, DEADLINE_S, "Podman listens")

    def kill_api(self) -> None:
        """Kill the process that serves the API, if there is one."""
        if self._api is not None:
            for process in psutil.Process(self._api.pid).children():
                process.kill()
            self._api.wait(DEADLINE_S)
            self._api = None
            self.socket.unlink(missing_ok=True)


def install_podman() -> None:
    """Install the programs of an engine, or skip the test."""
    if not has_root():
        pytest.skip("needs root")
    require("busybox", "iptables", "micromamba")
    if subprocess.run(["ldd", str(shutil.which("busybox"))], capture_output=True, check=False).returncode == 0:
        pytest.skip("busybox is not the one of busybox-static")
    conda_program("podman")
    conda_program("crun")


@contextlib.contextmanager
def own_podman() -> Iterator[Podman]:
    """Provide an engine in a new network, in which the block runs."""
    install_podman()
    with own_network(), running_podman() as podman:
        yield podman


@contextlib.contextmanager
def running_podman() -> Iterator[Podman]:
    """Provide an engine with the image `localhost/web`, after `install_podman`. Its processes end with the block.

    Its commands change the links and the firewall of the calling thread's network, which must be the test's own.
    """
    program, runtime = conda_program("podman"), conda_program("crun")
    assert program is not None
    # Not pytest's directory: Podman limits the length of its paths.
    with tempfile.TemporaryDirectory(prefix="p", dir="/tmp") as name:
        directory = Path(name)
        (directory / "containers.conf").write_text(_SETTINGS.format(prefix=Path(program).parents[1], runtime=runtime))
        with tarfile.open(directory / "image.tar", "w", dereference=True) as image:
            image.add(str(shutil.which("busybox")), "busybox")
        unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        with subprocess.Popen([*unshare, "sh", "-c", _HOLDER, name]) as holder, contextlib.ExitStack() as stack:
            stack.callback(holder.kill)
            eventually((directory / "ready").exists, DEADLINE_S, "the namespaces exist")
            (first,) = psutil.Process(holder.pid).children()
            # The kernel ends all others with the first process, and `unshare` waits for that.
            stack.callback(holder.wait, DEADLINE_S)
            stack.callback(first.kill)
            podman = Podman(program, directory, first.pid)
            stack.callback(podman.kill_api)
            podman.import_image(directory / "image.tar", "localhost/web")
            yield podman
