"""The address that `serfmp init` chooses, on hosts that are network namespaces."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.harness.agents import ROOT
from tests.harness.commands import SERFMP
from tests.harness.programs import require

pytestmark = [pytest.mark.integration, pytest.mark.root]

CHOOSE = """
import sys
from serfmp.cli.commands.init.address import choose_advertised
print(repr(choose_advertised([(seed, 7946) for seed in sys.argv[1:]], lambda note: None)))
"""


@pytest.mark.parametrize(
    ("addresses", "gateway", "seeds", "expected"),
    [
        (["10.0.2.15", "192.168.56.2"], "10.0.2.1", [], "''"),
        (["10.0.2.15", "192.168.56.2"], "10.0.2.1", ["192.168.56.1"], "'192.168.56.2'"),
        (["11.0.0.2", "10.0.0.2", "172.17.0.1"], "11.0.0.1", [], "several private networks"),
        (["11.0.0.2", "100.64.0.2"], "11.0.0.1", [], "'100.64.0.2'"),
        (["11.0.0.2", "100.64.0.2"], "11.0.0.1", ["100.64.0.1"], "'100.64.0.2'"),
        (["11.0.0.2"], "11.0.0.1", [], "'11.0.0.2'"),
        (["11.0.0.2", "12.0.0.2"], "11.0.0.1", [], "several public ones"),
    ],
)
def test_the_choice_fits_the_networks(addresses: list[str], gateway: str, seeds: list[str], expected: str) -> None:
    require("ip")
    script = [
        f"ip link add eth{number} up type bridge; ip address add {address}/24 dev eth{number}"
        for number, address in enumerate(addresses)
    ]
    script += [f"ip route add default via {gateway}", 'exec "$@"']
    words = ["unshare", "--net", "sh", "-ec", "\n".join(script), "sh", sys.executable, "-c", CHOOSE, *seeds]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert expected in (done.stdout or done.stderr).splitlines()[-1]


def run_on_host(directory: Path, script: str) -> subprocess.CompletedProcess[str]:
    """Run a script on a host with the interface eth1, and without a default route. `"$@"` is serfmp."""
    require("ip")
    script = f"ip link set lo up; ip link add eth1 up type bridge; SITE=$0\n{script}"
    words = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script, str(directory), *SERFMP]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


@pytest.mark.parametrize(
    ("addresses", "flags", "pinned"),
    [
        (["11.0.0.2/24"], "", {"interface": "eth1"}),
        (["10.0.0.5/24"], "-join=10.0.0.5", {"interface": "eth1"}),
        (["10.0.0.5/24"], "-join=127.0.1.1", {"advertise": "10.0.0.5"}),  # Debian's address for the host's own name
        (["10.0.0.5/24"], "-bind=0.0.0.0", {"advertise": "10.0.0.5"}),
        (["10.0.0.5/24"], "-bind=[::]", {"advertise": "10.0.0.5"}),
        (["10.0.0.5/24", "fd00::5/64"], "", {"advertise": "10.0.0.5"}),  # at boot, IPv6 may come before the lease
    ],
)
def test_an_interface_is_pinned_only_if_it_identifies_the_address(
    tmp_path: Path, addresses: list[str], flags: str, pinned: dict[str, str]
) -> None:
    script = "".join(f"ip address add {address} dev eth1\n" for address in addresses)
    done = run_on_host(tmp_path, f'{script}set -f; "$@" keygen | "$@" init -dir="$SITE" -key-file=- {flags}')
    written = tomllib.loads((tmp_path / "cluster.toml").read_text())
    assert {key: written[key] for key in written.keys() & {"interface", "advertise"}} == pinned
    assert "Using interface" not in done.stdout  # Serf's notice is no reason for a warning
    assert any("Pinned" in line and next(iter(pinned.values())) in line for line in done.stderr.splitlines())


def test_a_host_whose_interface_comes_up_late_advertises_its_new_address(tmp_path: Path) -> None:
    script = """
        ip address add 10.0.0.5/24 dev eth1
        "$@" init -dir="$SITE" >&2
        start() { SERFMP_RESTART_ON_SIGTERM=1 "$@" agent -config-dir="$SITE" >&2 || echo "exit $?"; }
        ip link delete eth1; start "$@"
        ip link add eth1 up type bridge; start "$@"
        ip address add 10.0.0.6/24 dev eth1; start "$@" &
        until "$@" members; do sleep 0.1; done
    """
    lines = run_on_host(tmp_path, script).stdout.splitlines()
    assert lines[:2] == ["exit 1", "exit 1"]  # the unit retries after this code, but not after 78
    assert "10.0.0.6:7946" in lines[-1]


def test_an_advertised_ipv6_address_that_may_end_with_a_port_is_rejected_or_gets_a_warning(tmp_path: Path) -> None:
    expected = {
        "fd00::5:7947": "==> Invalid",
        "fd00::6:7947": "==> Warning:",  # behind NAT
        "fd00::5:2": "==> Warning:",
        "fd00::5:8000": "",
        "[fd00::5:7947]": "",
    }
    script = f"""
        for address in fd00::5 fd00::5:8000; do ip address add $address/64 dev eth1 nodad; done
        set -f
        for address in {" ".join(expected)}; do
            echo $("$@" agent -check -bind=[::] -advertise=$address | grep ambiguous | cut -d" " -f1,2)
        done
    """
    assert run_on_host(tmp_path, script).stdout.splitlines() == list(expected.values())
