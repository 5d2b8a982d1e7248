"""Simulated clusters whose agents take registrations."""

from random import Random

from serfmp.model.registration_requests import RegisterRequest
from serfmp.model.services.instances import instances_of
from serfmp.model.services.registrations import parse_registration
from tests.simulator.cluster import Cluster


def start(count, seed=1, **options):
    cluster = Cluster(seed, registration=True, has_state_dir=True, boot="first", version="0.3.0", **options)
    hosts = cluster.add_joined(count)
    assert cluster.run_until(cluster.is_whole, 120)
    cluster.run(2)
    return cluster, hosts


def ask(cluster, host, request):
    """Return the error of a request."""
    number = cluster.request(host, request)
    cluster.run(0.1)
    return host.answers[number].error


def register(cluster, host, **keys):
    return ask(cluster, host, RegisterRequest(parse_registration({"name": "web", "port": 80, **keys})))


def instances(host, node):
    return [one for member in host.running_core.members() if member.name == node for one in instances_of(member)]


def states(host, node):
    """Return the state of each instance of a node, as a host sees it."""
    return {one.id: one.state.value for one in instances(host, node)}


def noise(size, seed=0):
    """Return a text that compresses to `size` bytes."""
    return Random(seed).randbytes(size).hex()
