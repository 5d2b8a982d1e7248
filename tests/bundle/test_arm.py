"""The bundle for arm64, built and run under emulation. The built files stay in `OUTPUT`, for trials on real hosts."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from serfmp import __version__
from tests.harness import Launcher, LoopbackAllocator, eventually
from tests.harness.agents import ROOT, Agent
from tests.harness.arm import DEADLINE_S, ArmSystem, arm_system
from tests.harness.certificates import Authority
from tests.harness.commands import run_command
from tests.harness.discovery import ask_dns, own_network
from tests.harness.https import https_server

OUTPUT = ROOT / "build/arm64-bundle"
BUILD_S = 3600
CA_STORE = "etc/ssl/certs/ca-certificates.crt"
KEY = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="

SETTINGS = """
import_timeout = "3m"
handlers = ["/root/ops.py"]
event_handlers = ["query:script=uname -m", "rollout:deploy=cat >/root/release"]
services = [
  { name = "trusted", port = 443, check = { http = "https://127.0.0.1:8443/", timeout = "30s" } },
  { name = "untrusted", port = 443, check = { http = "https://127.0.0.1:9443/", timeout = "30s" } },
]
"""

MODULE = """
import bz2, ctypes, decimal, lzma, platform, pyexpat, sqlite3, sys, uuid, zlib
from serfmp.handlers import query

@query("python")
def python(_query):
    return f"{platform.machine()} 3.{sys.version_info.minor}"
"""

pytestmark = [
    pytest.mark.arm64_bundle,
    pytest.mark.release,
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.timeout(2 * BUILD_S),
]


@pytest.fixture(scope="module")
def arm_bundle(copy_checkout) -> dict[str, Path]:
    """Build the bundle on Debian 12 for arm64. Return the paths by their suffix."""
    with arm_system() as system:
        shutil.move(copy_checkout(), system.root / "root/checkout")
        create = ["micromamba", "create", "--quiet", "--yes", "--always-copy", f"--prefix={system.root}/opt/micromamba"]
        packages = ["--platform=linux-aarch64", "--override-channels", "--channel=conda-forge", "micromamba"]
        subprocess.run([*create, *packages], check=True)
        # The downloads need this machine's proxy, if it has one, and that proxy's CA.
        shutil.copy(Path("/", CA_STORE), system.root / CA_STORE)
        system.prefix.extend(f"{name}={value}" for name, value in os.environ.items() if name.lower().endswith("_proxy"))
        script = f"PATH=$PATH:/opt/micromamba/bin PIP_CERT=/{CA_STORE} checkout/scripts/build-bundle"
        built = [system.root / line.removeprefix("/") for line in system.run(script, BUILD_S).splitlines()]
        shutil.rmtree(OUTPUT, ignore_errors=True)
        OUTPUT.mkdir()
        return {path.name.partition("-linux-aarch64.")[2]: Path(shutil.move(path, OUTPUT)) for path in built}


@pytest.fixture
def host(arm_bundle) -> Iterator[ArmSystem]:
    """Provide a system without Python, with the files of the bundle under the names of the install page."""
    with arm_system() as system:
        assert system.run("find /usr/bin /usr/local -name 'python*'") == ""
        for kind, path in arm_bundle.items():
            shutil.copy(path, system.root / f"root/serfmp.{kind}")
        yield system


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def await_output(agent: Agent, command: str, expected: str) -> None:
    def has_printed() -> bool:
        done = run_command(agent, *command.split())
        assert expected in done.stdout, done.stdout + done.stderr
        return True

    eventually(has_printed, DEADLINE_S, f"{command} prints {expected!r}", ignoring=(AssertionError,), interval_s=1)


def test_each_file_has_at_most_45_mb(arm_bundle) -> None:
    small = {kind: path.stat().st_size <= 45_000_000 for kind, path in arm_bundle.items()}
    assert small == {"deb": True, "rpm": True, "tar.gz": True}


def test_all_machine_code_is_for_arm_and_is_aligned_for_pages_of_64_kib(arm_bundle, tmp_path: Path) -> None:
    """Some Arm kernels have pages of 16 or 64 KiB, and cannot load less aligned code. The emulation has 4 KiB."""
    output_of("tar", "-xf", arm_bundle["tar.gz"], "--strip-components=1", f"--directory={tmp_path}")
    home = tmp_path / "lib/serfmp"
    for path in (home / "bin/python", *home.rglob("*.so*")):
        headers = output_of("readelf", "--wide", "--file-header", "--segments", path)
        assert "AArch64" in headers, path
        assert min(int(size, 16) for size in re.findall(r"^ +LOAD .* (0x\w+)$", headers, re.MULTILINE)) >= 65536, path


def test_dpkg_installs_and_purges_the_deb(host: ArmSystem) -> None:
    host.run("dpkg --install serfmp.deb")
    assert host.run("dpkg --verify serfmp; stat --format=%U /var/lib/serfmp") == "serfmp\n"
    assert __version__ in host.run("runuser -u serfmp -- serfmp version")
    host.run("dpkg --purge serfmp; test ! -e /usr/lib/serfmp")


def test_rpm_installs_the_rpm(host: ArmSystem) -> None:
    host.run("rpm --install --nodeps serfmp.rpm")  # rpm knows nothing of what dpkg has installed
    assert host.run("rpm --query --queryformat=%{ARCH} serfmp") == "aarch64"
    assert __version__ in host.run("runuser -u serfmp -- serfmp version")


def test_python_loads_the_locked_libraries_though_the_system_has_others(host: ArmSystem) -> None:
    locked = dict(re.findall(r"^(\w+)==([\d.]+)", (ROOT / "packaging/bundle/aarch64.lock").read_text(), re.MULTILINE))
    code = "import sqlite3, ssl; print(sqlite3.sqlite_version, ssl.OPENSSL_VERSION.split()[1])"
    loaded = host.run(f"tar -xf serfmp.tar.gz; serfmp-*/lib/serfmp/bin/python -c '{code}'")
    assert loaded.split() == [locked["libsqlite"], locked["openssl"]]


@pytest.mark.interop
def test_an_agent_of_the_tarball_works_beside_a_native_agent_and_serf(host: ArmSystem, tmp_path: Path) -> None:
    trusted, untrusted = Authority(tmp_path / "trusted"), Authority(tmp_path / "untrusted", "other")
    shutil.copy(trusted.ca, host.root / "usr/local/share/ca-certificates/ours.crt")
    (host.root / "root/ops.toml").write_text(SETTINGS)
    (host.root / "root/ops.py").write_text(MODULE)
    host.run("tar -xf serfmp.tar.gz; update-ca-certificates")
    program = f"/root/serfmp-{__version__}-linux-aarch64/bin/serfmp"

    with (
        own_network(),
        https_server(("127.0.0.1", 8443), trusted),
        https_server(("127.0.0.1", 9443), untrusted),
        LoopbackAllocator() as loopback,
        Launcher(tmp_path / "agents", loopback) as launch,
    ):
        shared = [f"-encrypt={KEY}", "-orchestration"]
        native = launch.serfmp("native", profile="lan", extra=[*shared, f"-state-dir={tmp_path}/state"])
        serf = launch.serf("serf", profile="lan", extra=[f"-encrypt={KEY}"], join=[native])
        dns = loopback.endpoint()
        extra = [*shared, "-state-dir=/root/state", "-config-file=/root/ops.toml", f"-dns-addr={dns}"]
        options = launch.options("arm", profile="lan", join=[str(serf.bind)])
        with Agent("serfmp", [*host.prefix, program, "agent", *options.flags(), *extra], options) as arm:
            arm.wait_ready(DEADLINE_S)
            for agent in (native, serf, arm):
                agent.wait_statuses({"native": "alive", "serf": "alive", "arm": "alive"}, DEADLINE_S)
            info = host.run(f"{program} info -rpc-addr={options.rpc}")
            assert {"arch = arm64", "encrypted = true"} <= {line.strip() for line in info.splitlines()}

            await_output(serf, "query -timeout=10s script", "Response from 'arm': aarch64\n")
            await_output(serf, "query -timeout=10s python", "Response from 'arm': aarch64 3.13\n")
            await_output(native, "services -passing trusted", "arm")
            await_output(arm, "services untrusted", "certificate")
            answers = ask_dns(dns, "trusted.service.serf").answer
            assert [record.address for records in answers for record in records] == [arm.bind.host]

            # Without -service, the failing check of the other service would close the health gate.
            rollout = run_command(native, "rollout", "deploy", "v2", "-service=trusted")
            assert rollout.returncode == 0, rollout.stdout + rollout.stderr
            assert host.run("cat release").strip() == "v2"

            host.run(f"{program} leave -rpc-addr={options.rpc}")
            assert arm.wait_exit(DEADLINE_S) == 0
            serf.wait_statuses({"native": "alive", "serf": "alive", "arm": "left"}, DEADLINE_S)
            assert "Traceback" not in arm.log() + arm.errors()
