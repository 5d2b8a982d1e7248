"""Agents on Linux, on the stand-in of macOS and on Windows form one cluster with the real serf."""

import json

import pytest

from tests.harness.systems import HAS_WINE, LINUX, POSIX, WINDOWS
from tests.platforms.sites import script, until, wait_status

pytestmark = [pytest.mark.integration, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.skipif(not HAS_WINE, reason="needs Windows: scripts/test-other-systems")
def test_a_rollout_and_a_value_reach_all_systems(site):
    serf, ours = site.serf("serf"), {}
    for system in (LINUX, POSIX, WINDOWS):
        handlers = [{"on": ["query:deploy"], "run": script(system, "record", "deployed")}]
        settings = {"orchestration": True, "state_dir": "state", "event_handlers": handlers}
        ours[system] = site.serfmp(system, system.name, settings, join=[serf])
    for agent in (serf, *ours.values()):
        for other in (serf, *ours.values()):
            wait_status(agent, other, "alive")

    output = WINDOWS.ask(ours[WINDOWS], "rollout", "deploy", "v2", "-skip=serf", "-format=json")
    report, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
    assert {row["node"]: row["state"] for row in report["nodes"]} == {"linux": "ok", "posix": "ok", "windows": "ok"}
    for agent in ours.values():
        assert json.loads((agent.options.directory / "deployed").read_text())["input"] == "v2\n"

    for system, agent in ours.items():
        system.ask(agent, "value", "set", f"from/{system.name}", system.name)
    for system, agent in ours.items():
        for writer in ours:
            words = "value", "get", f"from/{writer.name}"
            until(lambda: system.run(*words, agent=agent)[1].strip() == writer.name, f"{words} on {agent.node}")  # noqa: B023
