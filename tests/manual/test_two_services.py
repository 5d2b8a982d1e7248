"""The guides hold when one reader follows them all, with two services on the same hosts and a single database.

`web` comes from the tutorial, and `shop` from the guide to web services. `stock` plays the database: it runs only on
`db`, and each request to `shop` needs it. Visitors use both services throughout, and no request may fail.
"""

# ruff: noqa: T201  pytest shows the printed commands if the test fails

import re
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.examples.test_crashing_releases import (
    ENABLE_REGISTRATION,
    WEB_SERVICE,
    on_each,
    run,
    set_up_python_shop,
    set_up_stock,
)
from tests.harness.debian import debian_package
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.tutorial import Reader, list_pages, printing_logs_of_a_failure
from tests.harness.visitors import sending
from tests.harness.waiting import eventually
from tests.manual.pages import ROOT
from tests.manual.test_ci_guide import SECTIONS, release
from tests.packaging.pages import find_block
from tests.packaging.test_patching import publish, use_own_archive

pytestmark = [pytest.mark.integration, pytest.mark.release, pytest.mark.root, pytest.mark.linux]

DEADLINE_S = 120

AUTOSCALING = (ROOT / "docs/guides/autoscaling.md").read_text()
PATCHING = (ROOT / "docs/guides/patching.md").read_text()

SHOP_BALANCER = """
listen shop
    bind :81
    mode http
    timeout connect 1s
    timeout client 30s
    timeout server 30s
    retries 0
{% for name, shop in services.shop | passing | labeled('haproxy_name') %}
    server {{ name }} {{ shop.address | host_port(shop.port) }}
{% endfor %}
"""
"""Without checks and retries, so that a missing drain costs requests."""

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


class Site:
    """The hosts, and the requests of the visitors."""

    def __init__(self, booted):
        self.booted, self.reader = booted, Reader(booted)
        self.lb, self.web1, self.web2, self.web3, self.db = booted
        self.shops = [self.web1, self.web2]
        self.webs = list(self.shops)
        self.requests = []

    def run_with_reboots(self, command):
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(run, self.lb, command)
            while wait([done], timeout=0.2).not_done:
                on_each([host for host in self.booted if host.is_off], lambda host: host.boot_again())
        done.result()

    def await_web(self, page):
        """Wait until all web servers serve this page, in which `{}` is the host, and both shops serve `v1`."""
        first = len(self.requests)
        expected = {page.format(host.name) for host in self.webs} | {f"v1 on {host.name}" for host in self.shops}

        def is_served():
            latest = self.requests[first:][-40:]
            return len(latest) == 40 and {text.rpartition(": ")[2] for text in list_pages(latest)} == expected

        eventually(is_served, DEADLINE_S, f"visitors get {expected}", interval_s=0.2)
        assert [request for request in self.requests if request.error] == []


def set_up(site):
    reader, lb = site.reader, site.lb
    for block in (*reader.unread["Create a cluster"], *reader.unread["Upgrade serfmp"]):
        if "web1" in block.hosts:
            block.hosts.append("db")
    # These show the output of three hosts, which the tutorial's own test checks.
    del reader.unread["Create a cluster"][-1], reader.unread["Upgrade serfmp"][-1]
    reader.start_servers()
    reader.copy_package(debian_package())
    for title in ("Create a cluster", "Run a service", "Put haproxy in front", "Deploy"):
        reader.follow(title)

    on_each([site.db, *site.shops], lambda host: host.run(ENABLE_REGISTRATION))
    set_up_stock(site.db)
    on_each(site.shops, set_up_python_shop)
    lb.run("cat >> /etc/serfmp/render/haproxy.cfg.j2; systemctl reload serfmp-render", stdin=SHOP_BALANCER)
    deploy = WEB_SERVICE.deploy_command("v1")

    def await_both(command):
        def has_both():
            return {"web1", "web2"} <= set(re.findall(r"web\d", lb.attempt(command).stdout))

        eventually(has_both, DEADLINE_S, command, interval_s=0.5)

    await_both(f"{deploy} -dry-run")
    run(lb, deploy)
    await_both("curl -s lb:81 lb:81")


def roll_back_one_service(site):
    show_shop = "readlink /srv/shop/current; systemctl show --property=InvocationID shop"
    before = [host.run(show_shop) for host in site.shops]
    site.reader.follow("Roll back")
    site.await_web("v2 on {}")
    assert [host.run(show_shop) for host in site.shops] == before


def reboot_and_add_a_server(site):
    boots = {host: host.run(BOOT_ID) for host in site.booted}
    for title in ("Change a value", "Upgrade serfmp", "Reboot the servers"):
        site.reader.follow(title)
    assert [host for host in site.booted if host.run(BOOT_ID) != boots[host]] == site.shops
    # Visitors would not notice a drain of `web` alone, because the unit of `shop` announces its own shutdown.
    assert all("This node is drained" in host.journal("serfmp") for host in site.shops)
    site.await_web("v2 on {}")
    for title in ("Rotate the key", "Add a server"):
        site.reader.follow(title)
    site.webs.append(site.web3)


def patch(site):
    """Install a package that breaks only `shop`, and then a fix that needs a reboot."""
    first, again = re.findall(r"(?m)^serfmp rollout patch .*", PATCHING)

    def prepare(host):
        use_own_archive(host)
        host.run(find_block("guides/patching.md", "cat > /etc/serfmp/tasks/patch"))
        publish(host, 2, "", "systemctl stop shop stock || true")

    def list_patched():
        return [host for host in site.booted if host.run("dpkg-query --show shop").split() != ["shop", "1"]]

    on_each(site.booted, prepare)
    assert "1 unhealthy" in run(site.lb, f"{first} -gate=15s", exit_code=1)
    assert list_patched() == [site.web1]

    on_each(site.booted, lambda host: publish(host, 3, "", "touch /run/reboot-required"))
    site.run_with_reboots(again)
    assert list_patched() == site.webs
    site.await_web("v2 on {}")


def stop_a_host_during_a_deploy(site):
    """Use the autoscaler's hooks. The host's task is slow, so that a lifted drain would expose the old release."""
    (stop_hook,) = re.findall(r"(?m)^    (serfmp .*leave.*)", AUTOSCALING)
    start_hooks = re.findall(r"(?<!not )run `([^`]*)` in \w+ start hook", AUTOSCALING)
    for host in site.webs:
        host.run("mkdir /srv/web/v2.1; echo v2.1 on $(hostname) > /srv/web/v2.1/index.html")
    site.web3.run("sed -i '2a touch /run/installing; sleep 15' /etc/serfmp/tasks/deploy*")
    site.web3.run(find_block("guides/autoscaling.md", "cd /usr/share/doc/serfmp/examples/deploy"))
    site.web3.run(stop_hook)
    site.web3.cut_power()
    run(site.lb, find_block("guides/autoscaling.md", "serfmp rollout deploy").strip().replace("v2", "v2.1"))

    first = len(site.requests)
    site.web3.boot_again()
    site.web3.run("until [ -e /run/installing ]; do sleep 0.2; done")
    site.web3.run("\n".join(start_hooks))
    site.await_web("v2.1 on {}")
    assert "v2 on web3" not in list_pages(site.requests[first:])


def hang_a_ci_job(site):
    site.web3.run(SECTIONS["Fetch and verify it"][0].commands)
    site.reader.unread = dict(SECTIONS)
    for title in SECTIONS:
        site.reader.follow(title)
    site.web1.run("""
        grep -E '^timeout = "[1-8]m"' /etc/serfmp/deploy*.toml
        sed -i 's/^timeout = .*/timeout = "15s"/' /etc/serfmp/deploy*.toml
        sed -i '/^cd .srv.web/a [ $release != v5 ] || sleep 1000' /etc/serfmp/tasks/deploy*
        systemctl reload serfmp
    """)
    assert release(site.lb, "v5")[:2] == (1, "v5: failed, and was rolled back")
    assert release(site.lb, "v6")[:2] == (0, "v6: ok")
    site.await_web("v6")


@pytest.mark.timeout(1800)
def test_no_request_to_either_service_fails_while_a_reader_follows_the_guides():
    require("haproxy", "nginx", "curl", "jq", "pkaction")
    with hosts("lb", "web1", "web2", "web3", "db") as booted, printing_logs_of_a_failure(booted):
        site = Site(booted)
        set_up(site)
        with site.lb.switch.entered(), sending(site.lb.address, {"web": 80, "shop": 81}) as site.requests:
            roll_back_one_service(site)
            reboot_and_add_a_server(site)
            patch(site)
            stop_a_host_during_a_deploy(site)
            hang_a_ci_job(site)
        print(len(site.requests), "requests")
        assert [request for request in site.requests if request.error] == []
