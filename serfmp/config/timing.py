"""The timing of gossip and failure detection: the profile of an agent, changed by its other settings."""

from __future__ import annotations

import math
from typing import Final

from msgspec import structs

from serfmp.config.declarations import SettingError
from serfmp.config.settings import AgentConfig
from serfmp.model.core_config import PROFILES, Profile

TUNED: Final = tuple(
    name for name in Profile.__struct_fields__ if name in AgentConfig.__struct_fields__ and name != "packet_size"
)
"""Names of the settings that can override the timing profile. A value of 0 keeps the profile's value."""

FIRST_PROBE: Final = (0.7, 4.0)
"""Time until a crashed host is first probed, in probe intervals: median and 99th percentile, at any cluster size."""


def timing_profile(config: AgentConfig) -> Profile:
    """Return the timing profile with the configuration's overrides applied.

    Raise `SettingError` if they do not fit together.
    """
    changes = {name: value for name in TUNED if (value := getattr(config, name))}
    profile = structs.replace(PROFILES[config.profile], packet_size=config.packet_size, **changes)
    if profile.probe_timeout >= profile.probe_interval:
        timeout, interval = profile.probe_timeout, profile.probe_interval
        text = f"Invalid probe timeout: {timeout:n}s. It must be shorter than the probe interval, {interval:n}s"
        raise SettingError("probe_timeout" if config.probe_timeout else "probe_interval", text)
    return profile


def detection_times(members: int, profile: Profile) -> tuple[float, float]:
    """Estimate the seconds from a host's crash until it is declared failed, as (median, 99th percentile).

    Each estimate adds the wait for the first probe, that probe, the minimum suspicion timeout and the final ping.
    """
    suspicion = profile.suspicion_mult * max(1.0, math.log10(members)) * profile.probe_interval
    later = profile.probe_interval + suspicion + profile.probe_timeout
    median, rare = (intervals * profile.probe_interval + later for intervals in FIRST_PROBE)
    return median, rare
