"""Three pods with the variables, volumes and probes of the manifest keep a value through updates and a cold start."""

import base64
import json
import re
import subprocess
import time
from functools import partial

import pytest

from serfmp.model.stale_view import NEW_TIME, NOT_JOINED
from tests.harness import eventually
from tests.harness.agents import ROOT
from tests.harness.discovery import own_network
from tests.harness.images import download_wheels, write_python_image
from tests.harness.podman import install_podman, own_podman
from tests.harness.pods import CONTAINER, IMAGE, POD, SERVICE, STATEFUL_SET, Pods
from tests.harness.programs import require

pytestmark = [pytest.mark.integration, pytest.mark.linux, pytest.mark.root]

DEADLINE_S = 60
PAGE = (ROOT / "examples/kubernetes/README.md").read_text()
KEYS = {name: base64.b64encode(name.encode().ljust(32)).decode() for name in ("OLD", "NEW", "WRONG")}
ROTATION = [json.loads(step) for step in re.findall(r"(?m)^\d\. `(\[.*\])`", PAGE)]
NAMES = [f"serfmp-{number}" for number in range(STATEFUL_SET["spec"]["replicas"])]


def secret(*keys):
    return {"keyring.json": json.dumps([KEYS[key] for key in keys])}


def follow_the_page(pods, keyrings, watch_s=0):
    """Do a rolling update to each of the keyrings. Watch the pod with the wrong key for `watch_s`."""
    # `Pods` relies on these.
    assert SERVICE["spec"]["clusterIP"] == "None"
    assert SERVICE["spec"]["publishNotReadyAddresses"]
    assert STATEFUL_SET["spec"]["podManagementPolicy"] == "Parallel"
    assert CONTAINER["securityContext"]["readOnlyRootFilesystem"]
    assert "initContainers" not in POD

    def wait_ready(name, *, has_value=True):
        eventually(partial(pods.running[name].passes, "readinessProbe"), DEADLINE_S, f"{name} is ready")
        assert pods.running[name].passes("livenessProbe")
        if has_value:  # immediately, because Kubernetes would now replace the next pod
            assert pods.running[name].run("serfmp value get app/color").strip() == "blue"

    # The hardest case for a wrong key: at first, DNS knows only this pod.
    *others, last = NAMES
    stranger = pods.start(last, secret("WRONG"))
    eventually(lambda: "No other member responded" in stranger.log(), DEADLINE_S, "it has tried its seeds")
    for name in others:
        pods.start(name, secret("OLD"))
    for name in others:
        wait_ready(name, has_value=False)
    until = time.monotonic() + watch_s

    def has_stayed_out():
        # With any other reason, it would only wait to become a cluster of one.
        reply = stranger.probe("readinessProbe")
        assert (reply.status, reply.body.decode().strip()) == (503, NOT_JOINED)
        return time.monotonic() >= until

    eventually(has_stayed_out, watch_s + DEADLINE_S, "the pod with the wrong key stays unready")
    assert stranger.passes("livenessProbe")
    pods.delete(last)
    pods.start(last, secret("OLD"))
    wait_ready(last, has_value=False)

    for name, command in re.findall(r"(?m)^kubectl exec (\S+) -- (.*)", PAGE):
        pods.running[name].run(command)

    for keys in keyrings:
        for name in reversed(NAMES):
            pods.delete(name)
            pods.start(name, secret(*keys))
            wait_ready(name)

    pods.delete(*NAMES)
    for name in NAMES:
        pods.start(name, secret(*keyrings[-1]))
    for name in NAMES:
        wait_ready(name)

    def lists_all():
        return len(pods.running[NAMES[0]].run("serfmp members -status=alive").splitlines()) == len(NAMES)

    eventually(lists_all, DEADLINE_S, "the pods form one cluster")


def test_the_pods_of_the_manifest_keep_a_value_and_reject_a_wrong_key(tmp_path):
    require("dnsmasq")
    with own_network(), Pods(tmp_path) as pods:
        follow_the_page(pods, ROTATION[:1])
        assert pods.running[NAMES[0]].log().count("Other users in this pod can write to /var/lib/serfmp") == 1


@pytest.mark.release
@pytest.mark.timeout(900)
def test_pods_of_the_built_image_do_so_through_a_whole_key_rotation(tmp_path):
    require("dnsmasq")
    install_podman()
    wheels = download_wheels()
    with own_podman() as podman:
        write_python_image(tmp_path / "base.tar", wheels, "/usr/bin/env")
        podman.import_image(tmp_path / "base.tar", re.search("ARG BASE=(.+)", IMAGE)[1], "ENV PATH=/usr/local/bin:/bin")
        docker = tmp_path / "docker"
        podman.write_docker(docker, "")
        build = [docker, "build", "--tag=serfmp", "--file=packaging/container/Containerfile", "."]
        subprocess.run(build, cwd=ROOT, check=True)
        with Pods(tmp_path, str(docker)) as pods:
            follow_the_page(pods, ROTATION, watch_s=NEW_TIME + 5)
            assert "--block-signal" in pods.running[NAMES[0]].run("head -n 1 /usr/local/bin/serfmp")
