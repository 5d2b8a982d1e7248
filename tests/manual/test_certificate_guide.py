"""The guide to certificates works on the tutorial's hosts, with a real nginx."""

import pytest

from tests.harness.debian import debian_package
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.tutorial import Reader, check_invalid_versions, printing_logs_of_a_failure, read_sections
from tests.harness.waiting import eventually
from tests.manual.pages import CERTIFICATES, ROOT

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux, pytest.mark.long, pytest.mark.timeout(900)]

SECTIONS = read_sections((ROOT / CERTIFICATES).read_text())
SERVED = "openssl s_client -connect localhost:8443 </dev/null 2>/dev/null | openssl x509 -noout -serial"


def issue(lb, webs, version, serial, site="www.example.com"):
    """Put a certificate that a CA has signed into the store of each web server."""
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    lb.run(f"openssl req -x509 {key} -subj /CN=ca -keyout ca.key -out ca.pem")
    signed = f"-CA ca.pem -CAkey ca.key -set_serial {serial} -addext subjectAltName=DNS:{site}"
    lb.run(f"openssl req {key} -subj /CN=site {signed} -keyout privkey.pem -out site.pem")
    for web in webs:
        web.run(f"mkdir -p -m 700 /mnt/certificates/{version}")
        web.write(f"/mnt/certificates/{version}/fullchain.pem", lb.run("cat site.pem ca.pem").strip())
        web.write(f"/mnt/certificates/{version}/privkey.pem", lb.run("cat privkey.pem"))


def await_serial(web, serial):
    eventually(lambda: web.attempt(SERVED).stdout == f"serial={serial:02}\n", 120, "it is served", interval_s=0.5)


def test_a_certificate_reaches_all_hosts_and_a_bad_one_none():
    require("haproxy", "nginx", "curl", "jq", "pkaction")
    with hosts("lb", "web1", "web2") as booted, printing_logs_of_a_failure(booted):
        lb, web1, web2 = booted
        reader = Reader(booted)
        reader.start_servers()
        reader.copy_package(debian_package())
        for title in ("Create a cluster", "Run a service"):
            reader.follow(title)
        for serial, version in enumerate(["2027-01", "next", "other-key"], 1):
            issue(lb, [web1, web2], version, serial)
        issue(lb, [web1], "other-site", 4, "mail.example.com")
        web1.run("cd /mnt/certificates; cp next/privkey.pem other-key/")
        web1.run("cd /mnt/certificates; cp -r next cut-chain; sed -i '$d' cut-chain/fullchain.pem")
        reader.unread = dict(SECTIONS)
        for title in SECTIONS:
            reader.follow(title)
        await_serial(web1, 1)
        assert web1.run("stat -c %a /etc/nginx/www.pem") == "600\n"

        installed = "cat /etc/nginx/www.*"
        before = web1.run(installed)
        check_invalid_versions(web1, installed, task="certificate")
        for version in ("other-key", "other-site", "cut-chain", "missing"):
            assert web1.attempt("/etc/serfmp/tasks/certificate", stdin=version).returncode
        assert web1.run(installed) == before

        web2.run("systemctl stop serfmp")
        lb.run(SECTIONS["Roll it out"][0].commands.replace("2027-01", "next"))
        await_serial(web1, 2)
        await_serial(web2, 1)
        web2.run("systemctl start serfmp")
        await_serial(web2, 2)
