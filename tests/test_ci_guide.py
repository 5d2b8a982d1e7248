"""The guide to deploying from CI works on the tutorial's hosts, and no request of a visitor fails."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.debian import debian_package
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.visitors import sending
from tests.harness.waiting import eventually
from tests.pages import CI, ROOT
from tests.test_tutorial import DEADLINE_S, Reader, await_pages, printing_logs_of_a_failure, read_sections

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.root, pytest.mark.linux]


def release(lb, version, *, file="index.html"):
    """Publish a release and run the job. Return its exit code and its notification."""
    archive = f"/srv/releases/{version}.tar.gz"
    lb.run(f"mkdir {version}; echo {version} > {version}/{file}; tar -czf {archive} -C {version} .")
    done = lb.attempt(
        f"/usr/local/bin/release {version} $(sha256sum < {archive} | cut -d ' ' -f 1) 2>&1", timeout_s=DEADLINE_S
    )
    return done.returncode, done.stdout.partition("release: ")[2].strip() or done.stdout


@pytest.mark.timeout(900)
def test_a_job_rolls_back_its_own_failure_but_not_a_newer_deploy():
    require("haproxy", "nginx", "curl", "jq", "pkaction")
    with hosts("lb", "web1", "web2") as booted, printing_logs_of_a_failure(booted):
        lb, web1, _ = booted
        reader = Reader(booted)
        reader.start_servers()
        reader.copy_package(debian_package())
        for title in ("Create a cluster", "Run a service", "Put haproxy in front", "Deploy"):
            reader.follow(title)
        with lb.switch.entered(), sending(lb.address, {"haproxy": 80}) as requests, ThreadPoolExecutor(1) as background:
            reader.unread = read_sections((ROOT / CI).read_text())
            for title in list(reader.unread):
                reader.follow(title)
            await_pages(requests, "v4")
            assert lb.run("cut -d ' ' -f 1 /var/lib/serfmp/migrated") == "v4\n"

            assert "another digest" in web1.attempt("echo v4 0123 | /etc/serfmp/tasks/deploy").stdout

            assert release(lb, "v5", file="other.html") == (1, "v5: failed, and was rolled back")
            assert web1.run("readlink /srv/web/current") == "v4\n"

            older = background.submit(release, lb, "v6", file="other.html")
            eventually(lambda: web1.run("readlink /srv/web/current") == "v6\n", 60, "v6 is at its gate", interval_s=0.2)
            lb.run("serfmp rollout deploy v1 -service=web -drain=5s -keep -replace")
            assert older.result() == (1, "v6: replaced or aborted")
            await_pages(requests, "v1 on web1", "v1 on web2")
        assert [request for request in requests if request.error] == []
