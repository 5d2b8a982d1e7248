"""Each remedy of the guide to hardened hosts works as it is written, with the real ufw, firewalld, sudo and LDAP."""

# ruff: noqa: T201  pytest shows the printed output if the test fails

import json
import re

import pytest

from tests.harness.debian import debian_package, install, install_with_dependencies
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.tutorial import DEADLINE_S, Reader, await_pages, printing_logs_of_a_failure
from tests.harness.visitors import sending
from tests.harness.waiting import eventually
from tests.manual.pages import ROOT
from tests.packaging.pages import find_block

PAGE = "guides/hardened-hosts.md"

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux, pytest.mark.release]

LDAP = """
debconf-set-selections <<'END'
slapd slapd/domain string example.test
slapd slapd/password1 password secret
slapd slapd/password2 password secret
nslcd nslcd/ldap-uris string ldap://127.0.0.1/
nslcd nslcd/ldap-base string dc=example,dc=test
libnss-ldapd libnss-ldapd/nsswitch multiselect passwd, group
END
"""

DIRECTORY = """
systemctl stop slapd
runuser -u openldap -- slapadd <<'END'
dn: uid=ann,dc=example,dc=test
objectClass: account
objectClass: posixAccount
cn: ann
uidNumber: 5001
gidNumber: 100
homeDirectory: /

dn: cn=ops,dc=example,dc=test
objectClass: posixGroup
gidNumber: 5002
memberUid: ann

dn: cn=monitors,dc=example,dc=test
objectClass: posixGroup
gidNumber: 5003
memberUid: ann
END
systemctl restart slapd nslcd
"""


def examine(host):
    """Return the verdict of `doctor`, and the checks that warn or fail."""
    result = json.loads(host.attempt("serfmp doctor -format=json").stdout)
    return result["verdict"], {one["check"] for one in result["findings"] if one["status"] in {"warning", "error"}}


def join(host, seed, *flags):
    key = seed.run("cat /var/lib/serfmp/keyring.json")
    command = f"serfmp init -join={seed.address} -orchestration -key-file=- {' '.join(flags)}"
    done = host.attempt(command, stdin=key, timeout_s=DEADLINE_S)
    print(f"{host.name}$ {command}\n{done.stdout}{done.stderr}")
    return done


def share_large_values(*both):
    """Write a value that does not fit in a packet on each host, and read it on the other."""
    for writer, reader in both, both[::-1]:
        writer.run(f"head -c 3000 /dev/urandom | base64 > large; serfmp value set {writer.name} @large -wait")
        reader.run(f"serfmp value get {writer.name}")


@pytest.mark.timeout(900)
def test_the_tutorial_reaches_a_deploy_behind_ufw_with_a_strict_umask():
    require("haproxy", "nginx", "curl", "iptables")
    tutorial_ports = re.search(r"open `(\S+)` on the web servers and `(\S+)` on", (ROOT / "docs" / PAGE).read_text())
    with hosts("lb", "web1", "web2") as booted, printing_logs_of_a_failure(booted):
        lb, web1, web2 = booted
        reader = Reader(booted, prelude="umask 027\n")
        reader.start_servers()
        reader.copy_package(debian_package())
        for host in booted:
            install_with_dependencies(host, "ufw")
            host.run("ufw default deny incoming; ufw default deny outgoing; ufw --force enable")

        # This operator starts without the guide, so the commands must lead there.
        lb.run("umask 027; apt install -y /root/serfmp.deb; serfmp init -orchestration")
        web1.run("umask 027; apt install -y /root/serfmp.deb")
        refused = join(web1, lb, "-timeout=3s")
        assert (refused.returncode, "every member's firewall" in refused.stdout) == (2, True)
        lb.run(find_block(PAGE, "ufw"))
        web1.run("ufw allow out 7946")
        assert join(web1, lb).returncode == 0
        share_large_values(web1, lb)

        # The gossip ports of the web servers stay closed until after the deploy.
        web2.run("umask 027; ufw allow out 7946; apt install -y /root/serfmp.deb")
        assert "web1: timed out" in join(web2, lb).stdout
        share_large_values(web1, web2)
        for host in booted:
            host.run(f"ufw allow {tutorial_ports[2 if host is lb else 1]}")
        lb.run(f"ufw allow out {tutorial_ports[1]}")
        del reader.unread["Create a cluster"]
        reader.prelude += find_block(PAGE, "umask")
        reader.follow("Run a service")
        reader.follow("Put haproxy in front")
        with lb.switch.entered(), sending(lb.address, {"haproxy": 80}) as requests:
            reader.follow("Deploy")
            await_pages(requests, "v2 on web1", "v2 on web2")
            reader.follow("Roll back")
            reader.follow("Change a value")
            await_pages(requests, "v2 on web1", "v2 on web2")
        assert [request for request in requests if request.error] == []
        assert "tcp" in examine(lb)[1]
        for host in web1, web2:
            host.run(find_block(PAGE, "ufw"))
        assert all(examine(host)[0].startswith(("no errors", "no problems")) for host in booted)


@pytest.mark.timeout(600)
def test_the_commands_for_firewalld_open_a_seed_to_a_closed_member():
    with hosts("lb", "web1") as booted, printing_logs_of_a_failure(booted):
        lb, web1 = booted
        for host in booted:
            install(host)
            install_with_dependencies(host, "firewalld")
            host.run("systemctl start firewalld; firewall-cmd --state")
        lb.run("serfmp init -orchestration")
        eventually(lambda: lb.attempt("serfmp value set color blue").returncode == 0, 60, "it is set", interval_s=1)
        refused = join(web1, lb, "-timeout=3s")
        assert re.search(r"(?s)no route to host.*firewall", refused.stdout)
        lb.run(find_block(PAGE, "firewall-cmd"))
        assert join(web1, lb).returncode == 0
        assert "blue" in web1.run("serfmp value get color")
        share_large_values(web1, lb)


@pytest.mark.timeout(600)
def test_a_task_gets_the_proxy_of_systemd_and_not_that_of_logins():
    with hosts("web1") as (host,):
        install(host)
        host.write("/etc/environment", "http_proxy=http://other:8080\n")
        host.write("/etc/serfmp/tasks/show", '#!/bin/sh\necho "[$http_proxy $no_proxy]"\n', 0o755)
        host.write("/etc/serfmp/show.toml", 'event_handlers = [{ on = ["query:show"], task = "show" }]')
        host.run("serfmp init")
        assert "[ ]" in host.run("serfmp query -summary show")
        host.run(find_block(PAGE, "mkdir"))
        assert "[http://proxy:3128 localhost,127.0.0.1,lb,web1,web2]" in host.run("serfmp query -summary show")


@pytest.mark.timeout(600)
def test_groups_from_ldap_control_and_monitor_an_agent_that_boots_without_ldap():
    require("sudo")
    with hosts("web1") as (host,), printing_logs_of_a_failure([host]):
        install(host)
        host.run(LDAP)
        install_with_dependencies(host, "slapd", "nslcd", "libnss-ldapd")
        host.run(DIRECTORY)
        # The hosts have no PAM module for LDAP, which would vouch for the account.
        host.write("/etc/pam.d/sudo", "account required pam_permit.so\n@include common-session-noninteractive\n")
        host.run("serfmp init")
        as_ann = "cd /; setpriv --reuid=ann --regid=100 --init-groups"
        assert host.attempt(f"{as_ann} serfmp tags -set a=b").returncode == 1
        host.run(find_block(PAGE, "echo '%ops"))
        host.run(f"{as_ann} sudo -n -g serfmp serfmp drain")
        assert "drain" in examine(host)[1]

        host.write("/etc/serfmp/monitor.toml", 'monitor_group = "monitors"')
        assert host.attempt("systemctl stop slapd; systemctl restart serfmp").returncode == 1
        host.run("systemctl restart slapd nslcd")
        host.run(find_block(PAGE, "grep") * 2)
        host.run("grpck --read-only; systemctl disable slapd nslcd")
        host.reboot()
        assert host.attempt("id ann").returncode == 1
        host.run("systemctl is-active serfmp; systemctl restart slapd nslcd")
        follow = "timeout 5 serfmp bus -follow"
        assert "web1" in host.attempt(f"{as_ann} {follow}").stdout
        assert host.attempt(f"cd /; runuser -u www-data -- {follow}").returncode == 1
