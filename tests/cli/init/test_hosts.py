"""The commands of docs/getting-started/cluster.md and docs/guides/hosts.md, on hosts with systemd and the package."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness import eventually
from tests.harness.debian import debian_package
from tests.harness.hosts import Host, hosts
from tests.manual.pages import ROOT
from tests.manual.test_documentation import list_blocks

pytestmark = pytest.mark.integration

KEYRING = "/var/lib/serfmp/keyring.json"

FIRST, FURTHER, AT_ONCE, IN_DIRECTORY = list_blocks(ROOT / "docs/getting-started/cluster.md")
PRINTED = FURTHER.strip().replace(" -orchestration", " -control-socket -orchestration")  # it spells out that default
PRINT, ADD, DRAIN, STOP, PRUNE, ROTATE = list_blocks(ROOT / "docs/guides/hosts.md")


@pytest.fixture
def three() -> Iterator[list[Host]]:
    with hosts("web1", "web2", "web3") as booted:
        for host in booted:
            host.copy(debian_package(), "/root/serfmp.deb")
        with ThreadPoolExecutor() as pool:
            for installing in [pool.submit(host.run, "dpkg --install serfmp.deb") for host in booted]:
                installing.result()
        yield booted


def wait_for_members(host: Host, *names: str) -> None:
    def has_them() -> bool:
        done = host.attempt("serfmp members -format=json")
        members = json.loads(done.stdout)["members"] if done.returncode == 0 else []
        return {member["name"]: member["status"] for member in members} == dict.fromkeys(names, "alive")

    eventually(has_them, 60, f"{host.name} lists {names}", interval_s=0.5)


def test_hosts_are_added_removed_and_replaced(three: list[Host]) -> None:
    web1, web2, web3 = three
    assert PRINTED in web1.run(FIRST)
    assert (
        web1.attempt(f"setpriv --reuid=nobody --clear-groups --regid=nogroup grep -h . {KEYRING} /etc/serfmp/*").stdout
        == ""
    )
    web3.write("/root/keyring.json", web1.run(f"cat {KEYRING}"))
    web3.run(FURTHER)
    wait_for_members(web1, "web1", "web3")

    # web2 takes the place and the name of web3, after a rotation.
    web2.run("hostname web3")
    web2.write("/root/keyring.json", web1.run(f"cat {KEYRING}"))
    assert "is also named 'web3'" in web2.attempt(ADD).stderr
    web3.run(DRAIN + STOP)
    web1.run(PRUNE + ROTATE)
    assert "key mismatch" in web2.attempt(ADD).stderr
    assert PRINTED in web1.run(PRINT)
    web2.write("/root/keyring.json", web1.run(f"cat {KEYRING}"))
    web2.run(ADD)

    # Only web1 can end its isolation: it has no seed, and web2 has forgotten its own.
    web2.run("sed -i /^retry_join/d /etc/serfmp/cluster.toml; systemctl restart serfmp")
    web1.reboot()
    wait_for_members(web1, "web1", "web3")


def test_hosts_start_at_the_same_time(three: list[Host]) -> None:
    key = three[0].run("serfmp keygen")
    for host in three:
        host.write("/root/gossip.key", key)
    with ThreadPoolExecutor() as pool:
        for starting in [pool.submit(host.run, AT_ONCE) for host in three]:
            starting.result()
    for host in three:
        wait_for_members(host, "web1", "web2", "web3")
        assert not json.loads(host.run(f"{AT_ONCE.strip()} -format=json"))["changed"]


def test_checks_see_what_the_unit_sees(three: list[Host]) -> None:
    web1, web2, web3 = three
    drop_in = "/etc/systemd/system/serfmp.service.d/test.conf"
    assert "serfmp agent -config-dir=/root/cluster" in web3.run(IN_DIRECTORY)

    web2.write(drop_in, "[Service]\nExecStartPre=/bin/false\n")
    assert "undone" in web2.attempt("systemctl daemon-reload; serfmp init").stderr
    assert web2.run(f"ls /etc/serfmp/cluster.toml {KEYRING} || true") == ""
    assert web2.run("systemctl is-enabled serfmp || systemctl is-active serfmp || true").split()[0] == "disabled"

    web1.run("serfmp init")
    assert "Warning" not in web1.run("serfmp agent -check")
    for mistake, reason in [
        ("(umask 077; echo 'workers = 3' > /etc/serfmp/test.toml)", "cannot read /etc/serfmp/test.toml"),
        ("echo 'workers = 99' > /etc/serfmp/test.toml", "Invalid workers"),
        (f"printf '[Service]\\nEnvironment=\"SERFMP_TAGS=a b\"\\n' > {drop_in}", "SERFMP_TAGS"),
        (
            f"echo SERFMP_WORKERS=99 > /etc/x; printf '[Service]\\nEnvironmentFile=/etc/x\\n' > {drop_in}",
            "SERFMP_WORKERS",
        ),
    ]:
        web1.write(drop_in, "")
        web1.run(f"rm -f /etc/serfmp/test.toml; {mistake}; systemctl daemon-reload")
        for check in ("serfmp agent -check", "serfmp doctor"):
            done = web1.attempt(check)
            assert done.returncode == 1
            assert reason in done.stdout
