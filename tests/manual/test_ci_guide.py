"""The guide to deploying from CI works on the tutorial's hosts, and no request of a visitor fails."""

# ruff: noqa: T201  pytest shows the job's log if the test fails

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.harness.debian import debian_package
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.tutorial import (
    DEADLINE_S,
    Reader,
    await_pages,
    check_invalid_versions,
    printing_logs_of_a_failure,
    read_sections,
)
from tests.harness.visitors import sending
from tests.harness.waiting import eventually
from tests.manual.pages import CI, ROOT

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux, pytest.mark.timeout(900)]


SECTIONS = read_sections((ROOT / CI).read_text())

(ROLLBACK,) = re.findall(r"`(serfmp rollout deploy-web v4 -rollback)`", (ROOT / CI).read_text())

CANDIDATE = "v4.1-rc1"


def release(lb, version, *, file="index.html"):
    """Publish a release and run the job. Return its exit code, its notification and its log."""
    archive = f"/srv/releases/{version}.tar.gz"
    lb.run(f"mkdir {version}; echo {version} > {version}/{file}; tar -czf {archive} -C {version} .")
    done = lb.attempt(
        f"/usr/local/bin/release {version} $(sha256sum < {archive} | cut -d ' ' -f 1) 2>&1", timeout_s=DEADLINE_S
    )
    print(done.stdout)
    return done.returncode, done.stdout.rpartition("release: ")[2].strip(), done.stdout


def check_rejected_payloads(lb, web):
    check_invalid_versions(web, "readlink /srv/web/current", also=["current"])
    lb.run("cp /srv/releases/v4.tar.gz /srv/releases/v9.tar.gz")
    for payload, reason in {
        "v4 0123": "another digest",
        "v4 0123\nv1": "invalid digest",
        "v9 0123": "does not match its digest",
        "v9": "run on lb: release v9 DIGEST",
    }.items():
        done = web.attempt("/etc/serfmp/tasks/deploy-web", stdin=payload)
        assert (done.returncode, reason in done.stdout) == (1, True), done
    assert web.run("test ! -e /srv/web/v9; readlink /srv/web/current") == "v4\n"


def fail_with_a_backslash(lb, web):
    """Fail a job with an error that the `echo` of dash would turn into invalid JSON."""
    error = r"cannot open C:\shop\config"
    web.write("/usr/local/bin/tar", f"#!/bin/sh\nprintf '%s\\n' '{error}' >&2; exit 2\n", 0o755)
    code, notification, log = release(lb, "v5")
    web.run("rm /usr/local/bin/tar")
    assert (code, notification) == (1, "v5: failed, and was rolled back")
    assert re.search(rf"(?m)^{web.name} failed .*{re.escape(error)}$", log)


def add_a_server(lb, new, requests):
    """Check that a new host rejects a replaced archive, although the desired release has no digest."""
    assert json.loads(lb.run("serfmp rollout -show deploy-web -format=json"))["kept"]["payload"] == "v4"
    lb.run(f"cd /srv/releases; mv v4.tar.gz original; cp {CANDIDATE}.tar.gz v4.tar.gz")
    prepare, show_key, join, *_ = read_sections()["Add a server"]
    new.run(prepare.commands + SECTIONS["Fetch and verify it"][0].commands, timeout_s=DEADLINE_S)
    new.run(join.commands, stdin=lb.run(show_key.commands))
    eventually(
        lambda: "v4.tar.gz does not match its digest" in lb.attempt("serfmp rollout -show deploy-web").stdout,
        60,
        "the new host rejects the archive",
        interval_s=0.5,
    )
    new.run("test ! -e /srv/web/v4")
    lb.run("mv /srv/releases/original /srv/releases/v4.tar.gz")
    new.run("systemctl reload serfmp")  # retries immediately
    eventually(
        lambda: lb.attempt("serfmp rollout -show deploy-web").returncode == 0, 60, "it catches up", interval_s=0.5
    )
    assert lb.run(f"curl -s http://{new.name}:8080/") == "v4\n"
    await_pages(requests, "v4")


@contextmanager
def after_the_guide(*names):
    """Follow the tutorial and the guide, and provide the hosts and a visitor's requests, of which none may fail."""
    require("haproxy", "nginx", "curl", "jq", "pkaction")
    with hosts(*names) as booted, printing_logs_of_a_failure(booted):
        lb = booted[0]
        reader = Reader(booted)
        reader.start_servers()
        reader.copy_package(debian_package())
        for title in ("Create a cluster", "Run a service", "Put haproxy in front", "Deploy"):
            reader.follow(title)
        with lb.switch.entered(), sending(lb.address, {"haproxy": 80}) as requests:
            reader.unread = dict(SECTIONS)
            for title in SECTIONS:
                reader.follow(title)
            await_pages(requests, "v4")
            yield booted, requests
        failed = [request for request in requests if request.error]
        print(f"{len(requests)} requests; {len(failed)} failed")
        assert failed == []


@pytest.mark.long
def test_a_job_rolls_back_its_own_failure_but_not_a_newer_deploy():
    with after_the_guide("lb", "web1", "web2") as ((lb, web1, _), requests), ThreadPoolExecutor(1) as background:
        assert lb.run("cut -d ' ' -f 1 /var/lib/serfmp/migrated") == "v4\n"
        check_rejected_payloads(lb, web1)
        fail_with_a_backslash(lb, web1)

        code, notification, log = release(lb, "v6", file="other.html")
        assert (code, notification) == (1, "v6: failed, and was rolled back")
        assert re.search(r"(?m)^web1 unhealthy .*403", log)
        assert web1.run("readlink /srv/web/current") == "v4\n"

        older = background.submit(release, lb, "v7", file="other.html")
        eventually(lambda: web1.run("readlink /srv/web/current") == "v7\n", 60, "v7 is at its gate", interval_s=0.2)
        lb.run("serfmp rollout deploy-web v1 -service=web -drain=5s -keep -replace")
        assert older.result()[:2] == (1, "v7: replaced or aborted")
        await_pages(requests, "v1 on web1", "v1 on web2")

        lb.run(ROLLBACK)
        await_pages(requests, "v4")


@pytest.mark.release
def test_a_new_host_verifies_the_release_of_a_rollback_without_a_digest():
    with after_the_guide("lb", "web1", "web2", "web3") as ((lb, *_, web3), requests):
        assert release(lb, CANDIDATE)[:2] == (0, f"{CANDIDATE}: ok")
        await_pages(requests, CANDIDATE)
        lb.run(ROLLBACK)
        await_pages(requests, "v4")
        add_a_server(lb, web3, requests)
