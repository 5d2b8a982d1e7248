"""The bundle on hosts with systemd and without a route out, with the commands of the install page."""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from serfmp import __version__
from tests.harness import eventually
from tests.harness.certificates import Authority
from tests.harness.debian import debian_package
from tests.harness.hosts import GATEWAY, Host, hosts
from tests.harness.https import https_server
from tests.manual.pages import ROOT

DEADLINE_S = 60.0
PAGE = "".join((ROOT / page).read_text() for page in ("docs/getting-started/install.md", "docs/guides/upgrade.md"))

RELEASES = {"debian11": "debian11", "debian13": "debian13", "dnf": "debian13"}
"""The release of each host. `dnf` gets the rpm."""

COMMANDS = {
    "install": {"deb": "apt-get install -y ./serfmp.deb", "rpm": "dnf install -y --disablerepo='*' ./serfmp.rpm"},
    "downgrade": {
        "deb": "apt-get install -y --allow-downgrades ./serfmp.deb",
        "rpm": "dnf downgrade -y --disablerepo='*' ./serfmp.rpm",
    },
}

SETTINGS = f"""
handlers = ["/etc/serfmp/ops.py"]
event_handlers = [
  {{ on = ["query:script"], run = "echo variables: $(env | grep -cE '^(LD_|PYTHON|SSL_|OPENSSL_|CONDA)')" }},
  {{ on = ["query:task"], task = "whoami" }},
]
services = [
  {{ name = "trusted", port = 443, check = {{ http = "https://{GATEWAY}:8443/" }} }},
  {{ name = "untrusted", port = 443, check = {{ http = "https://{GATEWAY}:9443/" }} }},
]
"""

MODULE = f"""
import bz2, ctypes, decimal, lzma, pyexpat, sqlite3, sys, urllib.request, uuid, zlib
from serfmp.handlers import query

@query("python")
def python(_query):
    with urllib.request.urlopen("https://{GATEWAY}:8443/") as response:
        return f"{{sys.prefix}} {{sys.version_info.minor}} {{response.status}}"
"""

RESPONSES = {"script": "variables: 0", "python": "/usr/lib/serfmp 13 204", "task": "root"}

# dnf knows nothing of what dpkg has installed, so one empty package stands for the rest of the system.
BASE_SYSTEM = """
Name: base-system
Version: 1
Release: 1
Summary: The system
License: MIT
Provides: glibc = 2.34, libstdc++.so.6()(64bit), /usr/sbin/useradd, util-linux, /bin/sh
%description
%files
"""

pytestmark = [
    pytest.mark.bundle,
    pytest.mark.release,
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.timeout(900),
]


@contextmanager
def https_on_bridge(host: Host, port: int, authority: Authority) -> Iterator[None]:
    """Serve HTTPS on the bridge of a host, with a certificate from this authority."""
    with ExitStack() as stack:
        with host.switch.entered():
            stack.enter_context(https_server((GATEWAY, port), authority))
        yield


def imitate_rhel(host: Host, directory: Path) -> None:
    """Move the CA store to RHEL's path, remove Debian's helpers for units, and provide the rpm's dependencies."""
    (directory / "base.spec").write_text(BASE_SYSTEM)
    places = [f"--define=_topdir {directory}", f"--define=_dbpath {directory}"]
    subprocess.run(["rpmbuild", "-bb", "--quiet", *places, directory / "base.spec"], check=True)
    host.copy(next(directory.glob("RPMS/*/*.rpm")), "/root/base.rpm")
    host.run("""
        install -D /etc/ssl/certs/ca-certificates.crt /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem
        rm -r /etc/ssl/certs /usr/bin/deb-systemd-*
        dnf install -y ./base.rpm
    """)


def apply(host: Host, action: str, bundle: dict[str, Path]) -> None:
    """Copy the right file to a host, and run the page's command."""
    kind = "rpm" if host.name == "dnf" else "deb"
    assert f"`{COMMANDS[action][kind]}`" in PAGE
    host.copy(bundle[kind], f"/root/serfmp.{kind}")
    printed = host.run(f"{COMMANDS[action][kind]} 2>&1")
    assert not re.search("scriptlet failed|not found|keeps running", printed), printed


def statuses(host: Host) -> dict[str, str]:
    return {one["name"]: one["status"] for one in json.loads(host.run("serfmp members -format=json"))["members"]}


def running_version(host: Host) -> str:
    return json.loads(host.run("serfmp info -format=json"))["agent"]["version"]


def await_handlers(host: Host) -> None:
    for name, text in RESPONSES.items():
        command = f"serfmp query -timeout=20s -node={host.name} {name}"
        expected = f"Response from '{host.name}': {text}\n"
        eventually(lambda: expected in host.attempt(command).stdout, DEADLINE_S, expected)  # noqa: B023


def await_checks(host: Host) -> None:
    def hold() -> bool:
        untrusted = host.attempt("serfmp services untrusted").stdout
        refused = any(host.name in line and "certificate" in line for line in untrusted.splitlines())
        return refused and host.name in host.attempt("serfmp services -passing trusted").stdout

    eventually(hold, DEADLINE_S, f"{host.name} accepts only the certificate of its CA")


def test_the_life_of_a_cluster_from_installation_to_removal(bundle, next_bundle, tmp_path: Path) -> None:
    trusted, untrusted = Authority(tmp_path / "trusted"), Authority(tmp_path / "untrusted", "other")
    with (
        hosts(*RELEASES, releases=RELEASES) as cluster,
        https_on_bridge(cluster[0], 8443, trusted),
        https_on_bridge(cluster[0], 9443, untrusted),
    ):
        first, _, dnf = cluster
        assert first.run("find /usr/bin /usr/local -name 'python*'") == ""
        for host in cluster:
            host.write("/usr/local/share/ca-certificates/ours.crt", Path(trusted.ca).read_text())
            host.run("update-ca-certificates")
        imitate_rhel(dnf, tmp_path)

        for host in cluster:
            apply(host, "install", bundle)
            assert host.attempt("systemctl is-active serfmp").stdout == "inactive\n"
            if host is first:
                host.run("serfmp init")
                keyring = host.run("cat /var/lib/serfmp/keyring.json")
            else:
                host.run(f"serfmp init -join={first.address} -key-file=-", stdin=keyring)
            host.write("/etc/serfmp/ops.py", MODULE)
            host.write("/etc/serfmp/ops.toml", SETTINGS)
            host.run(r"cd /etc/serfmp/tasks; printf '#!/bin/sh\nid -un\n' >whoami; chmod 755 whoami")
            host.run("chgrp serfmp /etc/serfmp; chmod 750 /etc/serfmp; systemctl restart serfmp")
        alive = dict.fromkeys(RELEASES, "alive")
        eventually(lambda: all(statuses(host) == alive for host in cluster), DEADLINE_S, "a cluster")
        for host in cluster:
            await_handlers(host)
            await_checks(host)

        for action, files, version in (
            ("install", next_bundle, f"{__version__}+1"),
            ("downgrade", bundle, __version__),
        ):
            for host in cluster:
                apply(host, action, files)
                assert running_version(host) == version
                await_handlers(host)
        for host in cluster:
            assert statuses(host) == alive
            assert host.run("stat --format='%a %G' /etc/serfmp") == "750 serfmp\n"
            journal = host.journal("serfmp")
            assert "EventMemberJoin" in journal
            assert re.findall(r".*(?:EventMemberFailed|EventMemberLeave|starting generation).*", journal) == []

        for host in reversed(cluster):
            before = host.run("cat /var/lib/serfmp/keyring.json /etc/serfmp/cluster.toml")
            host.run("dnf remove -y serfmp" if host is dnf else "apt-get remove -y serfmp")
            assert host.run("cat /var/lib/serfmp/keyring.json /etc/serfmp/cluster.toml") == before
            host.run("test ! -e /usr/lib/serfmp; test -x /etc/serfmp/tasks/whoami")
            assert host.attempt("pgrep --uid=serfmp").stdout == ""
            if host is not first:
                eventually(lambda: statuses(first)[host.name] == "left", DEADLINE_S, "it has left")  # noqa: B023
        apply(dnf, "install", bundle)
        assert running_version(dnf) == __version__

        dnf.run("dnf remove -y serfmp; rm -r /etc/serfmp /var/lib/serfmp")
        apply(dnf, "install", bundle)
        assert dnf.attempt("systemctl is-active serfmp").stdout == "inactive\n"
        assert dnf.attempt("systemctl is-enabled serfmp").stdout == "disabled\n"


def test_the_bundle_and_the_debian_package_replace_each_other(bundle) -> None:
    with hosts("web1") as (host,):
        for package, is_bundled in ((debian_package(), False), (bundle["deb"], True), (debian_package(), False)):
            host.copy(package, "/root/serfmp.deb")
            host.run("apt-get install -y --reinstall ./serfmp.deb")
            if host.attempt("test -e /etc/serfmp/cluster.toml").returncode:
                host.run("serfmp init -orchestration; serfmp value set color blue")
            program = host.run("readlink /proc/$(systemctl show serfmp --value --property=MainPID)/exe").strip()
            assert (program == "/usr/lib/serfmp/bin/python") == is_bundled
            assert host.run("serfmp value get color").strip() == "blue"


def test_a_moved_tarball_runs_an_agent_without_root_or_python(bundle) -> None:
    with hosts("web1", releases={"web1": "debian11"}) as (host,):
        host.run("useradd --create-home app")
        host.copy(bundle["tar.gz"], "/home/app/serfmp.tar.gz")
        script = """
            cd; tar -xf serfmp.tar.gz; cp -r serfmp-* 'moved here'; rm -r serfmp-*
            ln -s 'moved here/bin/serfmp' .; touch started
            ./serfmp agent -event-handler='query:who=id -un' >log 2>&1 &
        """
        host.run("runuser -u app -- sh -e", stdin=script)
        ask = "runuser -u app -- /home/app/serfmp query who"
        eventually(lambda: "Response from 'web1': app" in host.attempt(ask).stdout, DEADLINE_S, "a script responds")
        assert "Manual: /home/app/moved here/share/doc/serfmp/docs/README.md" in host.run("/home/app/serfmp --help")
        assert host.run("find '/home/app/moved here' -newer /home/app/started") == "", "bytecode was out of date"
