"""Packets stay within their maximum size with all layers (docs/internals/protocol/wire.md, Sizes)."""

from __future__ import annotations

import pytest

from serfmp.config.build import build_config
from serfmp.config.settings import AgentConfig
from serfmp.config.timing import timing_profile
from serfmp.detector.effects import SendPacket
from serfmp.model.requests import EventRequest
from serfmp.wire.crypto import Keyring
from serfmp.wire.packet import PacketFormat, seal_packet
from tests.detector.rig import Rig


@pytest.mark.parametrize("label", ["", "blue", "x" * 255])
@pytest.mark.parametrize("keys", [(), (bytes(32),)], ids=["plain", "encrypted"])
@pytest.mark.parametrize("size", [1400, 1200, 700])
def test_no_packet_is_larger_than_the_packet_size(label: str, keys: tuple[bytes, ...], size: int) -> None:
    rig = Rig(keys=keys, label=label, profile=timing_profile(AgentConfig("x", packet_size=size)))
    dress = PacketFormat(Keyring(keys) if keys else None, label, compress=False)
    for number in range(6):
        rig.alive(f"n{number}")
    for number in range(300):
        rig.core.request(("rpc", 1, number), EventRequest("e", bytes(number), coalesce=False), rig.now)
    sizes: list[int] = []
    for _ in range(20):
        rig.pass_time(0.1)
        for effect in rig.take():
            if isinstance(effect, SendPacket):
                sizes += map(len, seal_packet(effect.parts, effect.checksum, dress))
    assert size - 40 < max(sizes) <= size


@pytest.mark.parametrize("label", ["", "blue"])
def test_a_query_that_a_small_packet_cannot_carry_is_above_the_limit(label: str) -> None:
    warnings: list[str] = []
    given = {"bind": "127.0.0.1", "packet_size": 800, "label": label, "query_size_limit": 900}
    config = build_config(given, warnings.append)
    rig = Rig(keys=(bytes(32),), label=label, profile=timing_profile(config))
    # The type of a user message takes one byte.
    assert config.query_size_limit == config.query_response_size_limit == rig.core._swim.gossip.message_limit - 1
    assert ["query_size_limit" in warning for warning in warnings] == [True]
