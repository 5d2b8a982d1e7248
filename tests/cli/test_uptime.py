"""`uptime`: the time since the start of the agent."""

from __future__ import annotations

import time

import pytest

from serfmp.client import Client
from tests.harness import Launcher
from tests.harness.commands import run_command

pytestmark = pytest.mark.integration


def test_the_uptime_is_that_of_the_agent(launch: Launcher) -> None:
    started = time.monotonic()
    agent = launch.serfmp("one")
    started_before = time.monotonic()
    with Client(str(agent.options.rpc)) as client:
        asked = time.monotonic()
        first, second = client.uptime(), client.uptime()
    assert asked - started_before - 0.1 <= first <= second <= time.monotonic() - started + 0.1
    assert run_command(agent, "uptime").stdout.startswith("0:0")
