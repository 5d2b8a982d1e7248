"""After any mixture of faults, no acknowledged change is lost, every view converges, and a rollout succeeds."""

import base64
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random

import pytest

from serfmp.client import ClientError
from tests.chaos.combined import checks
from tests.chaos.combined.clients import FIRST_KEY, Clients, abort_rollouts
from tests.chaos.combined.faults import Faults, plan
from tests.chaos.combined.hosts import DEADLINE_S, Host
from tests.harness import eventually
from tests.harness.programs import require
from tests.harness.routed_hosts import router
from tests.harness.tiers import release
from tests.harness.waiting import let_pass

pytestmark = [pytest.mark.integration, pytest.mark.interop]

SIZE = 5


def start_cluster(stack, directory, violations):
    stack.enter_context(router())
    hosts = [Host(stack, directory / f"n{number}", violations) for number in range(SIZE)]
    seeds, key = [host.address for host in hosts[:3]], base64.b64encode(os.urandom(32)).decode()
    for host in hosts:
        host.start(seeds, key, renders_in_handler=host is hosts[-1])  # only one, because each run starts Python

    def is_formed():
        return all(len(host.client.members()) == SIZE for host in hosts)

    eventually(is_formed, DEADLINE_S, "the cluster has formed", ignoring=(ClientError,), interval_s=0.2)
    hosts[0].client.set_value(FIRST_KEY, b"1", wait_s=DEADLINE_S)
    for host in hosts:
        host.attach_readers()
    assert checks.find_lasting(lambda: checks.find_differences(hosts)) == [], "before the first fault"
    return hosts


def run_faults(hosts, clients, seed):
    faults, steps, began = Faults(hosts), plan(seed, SIZE), time.monotonic()
    with ThreadPoolExecutor(len(steps) + 2 * SIZE + 1) as pool:
        threads = [pool.submit(clients.roll_out, Random(seed))]
        for host in hosts:
            threads.append(pool.submit(clients.write_values, host, Random(f"values {seed} {host.name}")))
            threads.append(pool.submit(clients.change_settings, host, Random(f"settings {seed} {host.name}")))
        try:
            for step in steps:
                let_pass(began + step.at - time.monotonic())
                print(time.strftime("%X"), step)  # noqa: T201  shown after a failure
                inject = getattr(faults, step.kind)
                threads.append(pool.submit(inject, hosts[step.host], step.seconds, Random(step.seed)))
            let_pass(1)
        finally:
            clients.must_stop.set()  # during the last faults, so that no later change repairs a view
    for thread in threads:
        thread.result()


def deploy_last_release(hosts, clients):
    """Do what an operator would do after the faults. Yield a violation unless all hosts then get a release."""
    abort_rollouts(hosts[0])
    for host in hosts:
        host.client.undrain()
    code = clients.deploy(hosts[0], "last", "-keep", f"-parallel={SIZE}")
    if (code, [host.read_lines("installed")[-1:] for host in hosts]) != (0, [["last"]] * SIZE):
        yield f"dead end: the last rollout exited with {code}, and reported {clients.rollouts['last']}"


@pytest.mark.root
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(int(os.environ.get("CHAOS_SEEDS", "0"))) or [0, release(1)])
def test_the_cluster_recovers_from_overlapping_faults(tmp_path, seed):
    require("iptables")
    violations = []
    with ExitStack() as stack:
        hosts = start_cluster(stack, tmp_path, violations)
        descriptors, clients = {host: checks.count_descriptors(host) for host in hosts}, Clients(hosts, violations)
        run_faults(hosts, clients, seed)
        violations += checks.find_lasting(lambda: checks.find_differences(hosts))
        assert not violations, "\n".join(violations)
        for host in hosts:
            clients.check_settings(host)
        violations += checks.find_lost_writes(hosts, clients.writes)
        violations += deploy_last_release(hosts, clients)
        violations += checks.find_wrong_runs(hosts, clients.rollouts)
        violations += checks.find_lasting(lambda: checks.find_leaks(descriptors))
    violations += checks.find_tracebacks(hosts)
    assert not violations, "\n".join(violations)
    writes = sum(bool(write.holders) for write in clients.writes)
    print(f"{writes} writes, {clients.changed_settings} settings, {len(clients.rollouts)} rollouts")  # noqa: T201
