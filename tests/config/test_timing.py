"""Settings replace values of the timing profile, and must fit together."""

from __future__ import annotations

from typing import Any

import pytest

from serfmp.config.declarations import SettingError
from serfmp.config.settings import AgentConfig
from serfmp.config.timing import TUNED, detection_times, timing_profile
from serfmp.model.core_config import LAN, WAN


def test_without_settings_the_profile_is_unchanged() -> None:
    assert timing_profile(AgentConfig("x")) == LAN
    assert timing_profile(AgentConfig("x", profile="wan")) == WAN


@pytest.mark.parametrize("name", TUNED)
def test_each_setting_replaces_one_value(name: str) -> None:
    value = getattr(LAN, name) * 1.5 if name != "probe_timeout" else 0.25
    profile = timing_profile(AgentConfig("x").changed({name: value}))
    changed = [field for field in LAN.__struct_fields__ if getattr(profile, field) != getattr(LAN, field)]
    assert changed == [name]


@pytest.mark.parametrize("values", [{"probe_timeout": 1.0}, {"probe_interval": 0.5}])
def test_a_probe_timeout_that_is_too_long_is_refused(values: dict[str, Any]) -> None:
    with pytest.raises(SettingError, match="Invalid probe timeout"):
        timing_profile(AgentConfig("x").changed(values))


@pytest.mark.parametrize(("members", "median"), [(10, 6.2), (100, 10.2), (1000, 14.2)])
def test_detection_takes_longer_in_larger_clusters(members: int, median: float) -> None:
    expected, rare = detection_times(members, LAN)
    assert expected == pytest.approx(median)
    assert rare == pytest.approx(median + 3.3)
