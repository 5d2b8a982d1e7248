"""A deploy without flags fails no request behind the tutorial's haproxy, also beside agents of the last release."""

import http.client
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.debian import debian_package, find_previous_release, released_package
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.tutorial import DEADLINE_S, LATE_HOST, Reader, printing_logs_of_a_failure, read_sections
from tests.harness.visitors import TIMEOUT_S
from tests.harness.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.release, pytest.mark.root, pytest.mark.linux]

FAILED = "failed"


def request_page(lb):
    connection = http.client.HTTPConnection(lb.address, timeout=TIMEOUT_S)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        return response.read().decode().strip() if response.status == 200 else FAILED
    except (OSError, http.client.HTTPException):
        return FAILED
    finally:
        connection.close()


def deploy(lb, words):
    """Send one request after another during a deploy, and count the pages."""
    pages = Counter()
    with ThreadPoolExecutor() as pool:
        command = pool.submit(lb.run, f"serfmp rollout deploy-web {words}", timeout_s=DEADLINE_S)
        with lb.switch.entered():
            while not command.done():
                pages[request_page(lb)] += 1
        command.result()
    print(f"{words}: {pages[FAILED]} of {pages.total()} requests failed")  # noqa: T201
    return pages


@pytest.mark.timeout(900)
@pytest.mark.parametrize("older", [("web1", LATE_HOST), ()], ids=["mixed", "current"])
def test_no_request_fails(older):
    require("haproxy", "nginx", "curl", "pkaction")
    packages = dict.fromkeys(older, older and released_package(find_previous_release()))
    current = debian_package()
    with hosts("lb", "web1", "web2", LATE_HOST) as booted, printing_logs_of_a_failure(booted):
        (lb, *_, late), reader = booted, Reader(booted)
        reader.start_servers()
        for host in booted:
            host.copy(packages.get(host.name, current), "/root/serfmp.deb")
        for title in ("Create a cluster", "Run a service", "Put haproxy in front", "Deploy"):
            reader.follow(title)
        install, _, join, *_ = read_sections()["Add a server"]
        late.run(install.commands, timeout_s=DEADLINE_S)
        late.run(join.commands, stdin=lb.run("cat /var/lib/serfmp/keyring.json"))
        with lb.switch.entered():
            eventually(lambda: request_page(lb) == f"v2 on {LATE_HOST}", 120, "the new server catches up")

        for release in ("v1", "v2"):
            pages = deploy(lb, f"{release} -service=web")
            assert (pages[FAILED], pages[f"{release} on web1"] > 0) == (0, True), pages
        deploy(lb, "v1 -service=web -drain=0")  # for comparison; whether a request fails is up to chance
