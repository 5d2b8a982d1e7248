"""The deploy task of docs/guides/containers.md, with Debian's own Podman and its units."""

import pytest

from tests.harness.debian import install, install_from_debian
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.harness.waiting import eventually
from tests.packaging.pages import find_block

pytestmark = [pytest.mark.integration, pytest.mark.release, pytest.mark.root, pytest.mark.linux]

PAGE = "guides/containers.md"

PACKAGES = (
    *("podman", "conmon", "runc", "golang-github-containers-common", "golang-github-containers-image"),
    *("containernetworking-plugins", "libgpgme11", "libsubid4"),
)

SETTINGS = """
[containers]
netns = "host"
default_sysctls = []
default_ulimits = []
pids_limit = 0
volumes = ["/srv:/srv"]
[engine]
runtime = "runc"
"""
"""A host may not change kernel settings, so its containers share its network."""

APPLICATION = """
/busybox httpd -h /
trap '/busybox sleep 1; /busybox cat /index.html >> /srv/finished; exit' TERM
while true; do /busybox sleep 1; done
"""


@pytest.mark.timeout(600)
def test_the_old_container_finishes_its_work_and_the_new_one_returns_after_a_reboot():
    require("busybox", "curl")
    with hosts("shop1") as (host,):
        install(host)
        host.write("/etc/containers/containers.conf", SETTINGS)
        storage = 'driver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n'
        host.write("/etc/containers/storage.conf", f"[storage]\n{storage}")
        install_from_debian(host, *PACKAGES)
        host.write("/root/image/app", APPLICATION)
        host.run("serfmp init -orchestration; systemctl enable --now podman.socket")
        host.run(find_block("guides/registration.md", "echo 'registration = true'"))
        setup = find_block(PAGE, "cat > /etc/serfmp/tasks/").replace("registry.example.com", "localhost")
        host.run(setup.replace("docker ", "podman --remote "))
        host.run(find_block(PAGE, "systemctl enable podman"))

        def await_page(page):
            eventually(lambda: host.attempt("curl -s 127.0.0.1").stdout == f"{page}\n", 60, page, interval_s=0.5)

        for release in ("v1", "v2"):
            host.run(f"""
                cp "$(command -v busybox)" image; echo {release} > image/index.html
                tar -cC image . | podman import --change='CMD ["/busybox", "sh", "/app"]' - localhost/shop:{release}
                serfmp rollout deploy-shop {release} -gate=0 -force -output
            """)
            await_page(release)
        assert host.run("cat /srv/finished") == "v1\n"
        host.run("systemctl set-default multi-user.target")  # hosts boot into it, and the unit names default.target
        host.reboot()
        print(host.journal("podman-restart"))  # noqa: T201  pytest shows it after a failure
        await_page("v2")
