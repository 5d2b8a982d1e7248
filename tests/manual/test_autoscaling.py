"""From the end of the tutorial, an autoscaled fleet always comes to serve the kept release, and no request fails."""

# ruff: noqa: T201  pytest shows the printed commands if the test fails

import ipaddress
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.debian import debian_package
from tests.harness.hosts import Host, hosts
from tests.harness.programs import require
from tests.harness.tutorial import Reader, list_pages, printing_logs_of_a_failure, read_sections
from tests.harness.visitors import sending
from tests.harness.waiting import eventually
from tests.manual.pages import ROOT

pytestmark = pytest.mark.integration

GUIDE = (ROOT / "docs/guides/autoscaling.md").read_text()
(DEPLOY,) = re.findall(r"(?m)^serfmp rollout deploy-web v2 .*", GUIDE)
(HOOK,) = re.findall(r"(?m)^    (serfmp leave .*)", GUIDE)

STALE = "v0"
"""A release that only images have, so that each response with it is wrong."""

STALE_LIMIT_S = 3.0


class Autoscaler:
    """Adds hosts as the tutorial adds its third server, and ends them with the hook of the guide."""

    def __init__(self, booted, requests):
        self.booted, self.requests = booted, requests
        self.lb, *self.webs = booted

    def prepare(self, release=""):
        """Boot a host whose image serves this release, or none."""
        switch, name = self.lb.switch, f"web{len(self.booted)}"
        switch.addresses[name] = ipaddress.IPv4Address(self.booted[-1].address) + 1
        host = Host(switch, name)
        host.power_on()
        host.wait_until_booted()
        self.booted.append(host)
        host.copy(debian_package(), "/root/serfmp.deb")
        host.run(read_sections()["Add a server"][0].commands, timeout_s=300)
        if release == STALE:
            host.run(f"mkdir /srv/web/{STALE}; echo {STALE} on {name} > /srv/web/{STALE}/index.html")
        if release:
            host.run(f"ln -s {release} /srv/web/current; systemctl restart nginx")
        return host

    def join(self, *new):
        key, command = self.lb.run("cat /var/lib/serfmp/keyring.json"), read_sections()["Add a server"][2].commands
        at_once(lambda host: host.run(command, stdin=key), new)
        self.webs += new

    def terminate(self, *old):
        at_once(lambda host: host.run(HOOK), old)
        for host in old:
            host.cut_power()
            self.webs.remove(host)

    def run(self, command, host=None):
        done = (host or self.lb).attempt(f"{command} 2>&1", timeout_s=300)
        print(f"{time.strftime('%X')} $ {command}\n{done.stdout}")
        return done

    def deploy(self, release):
        return self.run(DEPLOY.replace("v2", release))

    def await_first(self, release):
        def has_release():
            return any(web.attempt("readlink /srv/web/current").stdout == f"{release}\n" for web in self.webs)

        eventually(has_release, 120, f"a host has {release}", interval_s=0.5)

    def await_all(self, release):
        pages, first = {f"{release} on {web.name}" for web in self.webs}, len(self.requests)
        eventually(
            lambda: list_pages(self.requests[first:][-20:]) == pages, 120, f"visitors get {pages}", interval_s=0.5
        )
        eventually(
            lambda: self.run("serfmp rollout -show deploy-web").returncode == 0, 60, "-show agrees", interval_s=2
        )
        assert [request for request in self.requests if request.error] == []


def check_releases(requests):
    """Count the responses by release, and limit the time for which each clone served that of its image."""
    print("responses by release:", dict(Counter(request.page.partition(" ")[0] for request in requests)))
    for page in {request.page for request in requests if request.page.startswith(STALE)}:
        times = [request.began for request in requests if request.page == page]
        print(f"{page}: {len(times)} responses in {times[-1] - times[0]:.1f} s")
        assert times[-1] - times[0] <= STALE_LIMIT_S


def at_once(action, items):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, items))


def grow_during_a_deploy(fleet, background):
    new = fleet.prepare(STALE)
    deploy = background.submit(fleet.deploy, "v1")
    fleet.await_first("v1")
    fleet.join(new)
    assert (deploy.result().returncode, "4 ok" in deploy.result().stdout) == (0, True)
    fleet.await_all("v1")


def replace_all_hosts(fleet):
    old = list(fleet.webs)
    blank = fleet.prepare()
    fleet.join(blank, fleet.prepare(STALE), fleet.prepare(STALE))
    fleet.await_all("v1")
    assert {one.page for one in fleet.requests if one.page.endswith(blank.name)} == {f"v1 on {blank.name}"}
    check_releases(fleet.requests)
    fleet.terminate(*old)
    fleet.await_all("v1")


def stop_and_resume_elsewhere(fleet):
    first, broken, _ = fleet.webs
    broken.run("sed -i '2a exit 1' /etc/serfmp/tasks/deploy-web")
    stopped = fleet.deploy("v2")
    assert stopped.returncode == 1
    (advice,) = re.findall(r"(?m)^Continue.*?: (.*)", stopped.stdout)
    assert fleet.run(advice, first).returncode == 0
    fleet.terminate(broken)
    fleet.join(fleet.prepare(), fleet.prepare())
    fleet.await_all("v2")


def replace_a_deploy_by_a_rollback(fleet, background):
    deploy = background.submit(fleet.deploy, "v1")
    fleet.await_first("v1")
    assert (fleet.deploy("v2").returncode, deploy.result().returncode) == (0, 1)
    fleet.await_all("v2")


def return_with_an_old_release(fleet):
    away = fleet.webs[:2]
    at_once(lambda host: host.run("systemctl stop serfmp"), away)
    assert fleet.deploy("v1").returncode == 0
    at_once(lambda host: host.run("systemctl start serfmp"), away)
    fleet.await_all("v1")


def scale_to_zero_and_back(fleet):
    old_image, blank = fleet.prepare("v2"), fleet.prepare()
    fleet.terminate(*fleet.webs)
    assert fleet.deploy("v2").returncode == 2
    fleet.join(old_image)
    eventually(lambda: fleet.lb.attempt("curl -sf http://lb/").returncode == 0, 120, "a page", interval_s=0.5)
    with fleet.lb.switch.entered(), sending(fleet.lb.address, {"haproxy": 80}) as fleet.requests:
        fleet.join(blank)
        fleet.await_all("v1")


@pytest.mark.release
@pytest.mark.root
@pytest.mark.linux
@pytest.mark.timeout(2400)
def test_no_request_fails_and_all_hosts_get_the_kept_release_while_the_fleet_changes():
    require("haproxy", "nginx", "curl", "pkaction")
    with hosts("lb", "web1", "web2", "web3") as booted, printing_logs_of_a_failure(booted):
        reader = Reader(booted)
        reader.start_servers()
        reader.copy_package(debian_package())
        for title in list(reader.unread):
            reader.follow(title)
        lb = booted[0]
        with lb.switch.entered(), sending(lb.address, {"haproxy": 80}) as requests, ThreadPoolExecutor(1) as background:
            fleet = Autoscaler(booted, requests)
            grow_during_a_deploy(fleet, background)
            replace_all_hosts(fleet)
            stop_and_resume_elsewhere(fleet)
            replace_a_deploy_by_a_rollback(fleet, background)
            return_with_an_old_release(fleet)
        check_releases(requests)
        scale_to_zero_and_back(fleet)
