"""Agents with Python handlers."""

import fcntl

import pytest

from tests.handlers.node import Node


@pytest.fixture
def start(launch, tmp_path):
    nodes = []

    def make(text, settings=None, **options):
        nodes.append(Node(launch, tmp_path, text, settings or {}, **options))
        return nodes[-1]

    yield make
    for node in nodes:
        node.client.close()


@pytest.fixture
def gate(tmp_path):
    """Return a file. Handlers that call `wait_for_gate` wait until it is closed."""
    with (tmp_path / "gate").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield file
