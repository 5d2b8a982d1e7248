"""The heartbeat page."""

from __future__ import annotations

from serfmp.agent.roles import ROLES
from serfmp.config.settings import SETTINGS
from serfmp.process import heartbeat


def test_the_page_has_a_slot_for_each_process_of_the_largest_agent() -> None:
    page = heartbeat.HeartbeatPage(heartbeat.create())
    phase = page.phase
    others = len(ROLES) - 1
    for slot in range(others + int(SETTINGS["workers"].maximum)):
        page.stamp(slot, 1.0, 1, 0.0)
    assert page.phase == phase
