"""The image and the example for Compose, with a real Podman and Docker's Compose.

The images that they name are stand-ins from this machine: its Python, Traefik of conda-forge, and busybox's web server.
"""

import json
import os
import re
import shutil
import subprocess
from functools import partial

import pytest

from serfmp.client import Client, ClientError
from tests.examples.test_readmes import BLOCK
from tests.harness import eventually
from tests.harness.addresses import Endpoint
from tests.harness.agents import ROOT
from tests.harness.consul import from_conda
from tests.harness.images import download_wheels, write_program_image, write_python_image
from tests.harness.podman import install_podman, own_podman
from tests.harness.programs import require

pytestmark = [pytest.mark.integration, pytest.mark.linux]

DEADLINE_S = 60
HOST = "10.255.0.1"


class Host:
    """A host with an engine and a checkout."""

    def __init__(self, podman, directory, compose):
        self.podman = podman
        self.checkout = directory / "checkout"
        for name in ("examples/compose", "packaging/container", "serfmp"):
            shutil.copytree(ROOT / name, self.checkout / name, ignore=shutil.ignore_patterns("secrets", ".env"))
        shutil.copy(ROOT / "requirements.lock", self.checkout)
        example = self.checkout / "examples/compose/compose.yaml"
        # This engine lacks `docker update`, with which the guide ends the restarts.
        example.write_text(example.read_text().replace("restart: unless-stopped", 'restart: "no"', 1))
        (directory / "bin").mkdir()
        podman.write_docker(directory / "bin/docker", compose)
        self._environment = {"PATH": f"{directory}/bin:{os.environ['PATH']}", "ENGINE": str(podman.socket)}

    def run(self, commands, directory="."):
        """Run commands in a directory of the checkout, and return their output."""
        done = subprocess.run(
            ["sh", "-ec", commands],
            cwd=self.checkout / directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout

    def prints(self, commands, expected):
        return self.run(f"{commands.strip()} || true") == expected

    def wait_healthy(self, name):
        check = f"docker healthcheck run {name} && echo healthy"
        eventually(partial(self.prints, check, "healthy\n"), DEADLINE_S, f"{name} is healthy")


@pytest.fixture(scope="module")
def programs():
    """Provide what must be downloaded before a test leaves the host's network."""
    install_podman()
    require("curl")
    return download_wheels(), from_conda("traefik"), from_conda("docker-compose")


@pytest.fixture
def host(programs, tmp_path):
    wheels, traefik, compose = programs
    with own_podman() as podman:
        subprocess.run(["ip", "link", "add", "lan", "up", "type", "bridge"], check=True)
        subprocess.run(["ip", "address", "add", f"{HOST}/24", "dev", "lan"], check=True)
        subprocess.run(["ip", "route", "add", "default", "dev", "lan"], check=True)
        archive = tmp_path / "image.tar"
        base = re.search("ARG BASE=(.+)", (ROOT / "packaging/container/Containerfile").read_text())[1]
        write_python_image(archive, wheels)
        podman.import_image(archive, base, "ENV PATH=/usr/local/bin:/bin")
        write_program_image(archive, traefik)
        name = re.search("image: (traefik:.+)", (ROOT / "examples/compose/compose.yaml").read_text())[1]
        podman.import_image(archive, name, f"ENTRYPOINT {json.dumps([traefik])}")
        busybox = shutil.which("busybox")
        write_program_image(archive, busybox)
        server = json.dumps([busybox, "sh", "-c", f"echo shop > /index.html; exec {busybox} httpd -f -h /"])
        podman.import_image(archive, "traefik/whoami", f"CMD {server}", "STOPSIGNAL SIGKILL")
        archive.unlink()
        podman.start_api()
        yield Host(podman, tmp_path, compose)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_example_and_the_guide_work_as_written(host, launch):
    """One test, because building the image takes most of its time."""
    try:
        follow_the_example(host)
        follow_the_guide(host, launch)
        try_other_users(host)
    except AssertionError as error:
        error.add_note(host.run("docker ps --all; for id in $(docker ps -aq); do docker logs --tail=20 $id 2>&1; done"))
        raise


def try_other_users(host):
    """Run the image with only a key, as in a pod whose other containers have other users."""
    key = (host.checkout / "examples/compose/secrets/gossip").read_text().strip()
    host.run(
        f"docker run --detach --name=plain --network=none --env=SERFMP_ENCRYPT_KEY={key} serfmp agent -bind=127.0.0.1"
    )
    host.wait_healthy("plain")
    listed = {
        user: host.run(f"docker exec --user={user} plain serfmp keys -list 2>&1 || true") for user in (0, 7946, 33)
    }
    assert {user: key in text for user, text in listed.items()} == {0: True, 7946: True, 33: False}
    assert "(uid 7946), not uid 33" in listed[33]
    assert "alive" in host.run("docker exec --user=33 plain serfmp members")
    host.run("docker rm --force plain")


def follow_the_example(host):
    directory = "."
    for commands, expected in BLOCK.findall((ROOT / "examples/compose/README.md").read_text()):
        if expected:
            eventually(partial(host.prints, commands, expected), DEADLINE_S, f"Traefik answers {expected}")
        else:
            host.run(commands, directory)
        directory = "examples/compose"


def follow_the_guide(host, launch):
    page = (ROOT / "docs/guides/containers.md").read_text()
    start, command, reload = re.findall(r"^```sh\n(docker (?:run|exec) .*?)^```", page, re.MULTILINE | re.DOTALL)[:3]
    secrets = host.checkout / "examples/compose/secrets"
    start = start.replace("/etc/serfmp/secrets", str(secrets)).replace("=unless-stopped", "=no")  # as above
    key = (secrets / "gossip").read_text().strip()
    subprocess.run(["ip", "address", "add", "10.0.0.5/32", "dev", "lo"], check=True)
    seed = launch.serfmp(
        "seed", bind=Endpoint("10.0.0.5", 7950), rpc=Endpoint("127.0.0.1", 7380), extra=[f"-encrypt={key}"]
    )
    with seed:
        host.run(start.replace("10.0.0.5", "10.0.0.5:7950"))
        host.wait_healthy("serfmp")
        seed.wait_statuses({"seed": "alive", "web1": "alive"}, DEADLINE_S)
        assert "seed" in host.run(command)
        assert re.search(r"(?m)^ok +seeds", host.run("docker exec serfmp serfmp doctor || true"))
        with pytest.raises(ClientError, match="Authentication required"), Client("127.0.0.1:7373") as client:
            client.members()

        (secrets / "control").write_text("changed\n")
        host.run(reload)
        is_accepted = f"{command.strip()} > /dev/null && echo accepted"
        eventually(partial(host.prints, is_accepted, "accepted\n"), DEADLINE_S, "the agent has the new token")

        # The agent is the first process, is not root, and collects an orphan.
        status = host.run("docker exec serfmp cat /proc/1/status")
        assert re.search(r"Name:\tserfmp\n(?s:.*)Uid:\t7946\t", status)
        orphan = host.run("docker exec serfmp sh -c 'sleep 600 > /dev/null 2>&1 & echo $!'").strip()
        assert "PPid:\t1\n" in host.run(f"docker exec serfmp sh -c 'cat /proc/{orphan}/status; kill {orphan}'")
        is_gone = f"docker exec serfmp test ! -e /proc/{orphan} && echo gone"
        eventually(partial(host.prints, is_gone, "gone\n"), DEADLINE_S, "the orphan is collected")

        host.run("docker stop serfmp")
        assert host.run("docker inspect --format={{.State.ExitCode}} serfmp") == "1\n"
        assert seed.statuses()["web1"] != "left"

        # A new container has no seeds, and finds the cluster through the volume.
        host.run("docker rm serfmp")
        host.run(start.replace("10.0.0.5", ""))
        host.wait_healthy("serfmp")
        seed.wait_statuses({"seed": "alive", "web1": "alive"}, DEADLINE_S)
        host.run(re.search(r"^```sh\n(docker update .*?)^```", page, re.MULTILINE | re.DOTALL)[1])
        seed.wait_statuses({"seed": "alive", "web1": "left"}, DEADLINE_S)

        # By default, a stop is a leave.
        host.run("docker rm serfmp")
        host.run(start.replace("SKIP_LEAVE_ON_INTERRUPT=true", "LOG_LEVEL=info").replace("10.0.0.5", ""))
        seed.wait_statuses({"seed": "alive", "web1": "alive"}, DEADLINE_S)
        host.wait_healthy("serfmp")
        host.run("docker stop serfmp")
        assert host.run("docker inspect --format={{.State.ExitCode}} serfmp") == "0\n"
        seed.wait_statuses({"seed": "alive", "web1": "left"}, DEADLINE_S)

    assert host.prints("docker run --rm --entrypoint=serfmp-health serfmp", "no agent runs in /dev/shm/serfmp\n")
