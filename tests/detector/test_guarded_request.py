"""A request that raises is answered with an error, and the detector continues."""

import random
from types import SimpleNamespace
from typing import Any

from serfmp.detector import plain
from serfmp.detector.core import Core
from serfmp.detector.effects import Answer
from serfmp.detector.guarded_request import pass_request
from serfmp.model.core_config import CoreConfig
from serfmp.model.requests import TagsRequest
from serfmp.process.loop import Loop


def test_a_request_that_cannot_be_decoded_is_logged_and_the_next_one_is_carried_out() -> None:
    log: list[str] = []
    child: Any = SimpleNamespace(loop=Loop(), log=lambda _level, _component, text: log.append(text))
    core = Core(CoreConfig(node="n", address=bytes([127, 0, 0, 1]), port=7946), random.Random(1), child.loop.clock())
    assert "internal error in the detector" in pass_request(child, core, ("rpc", 1, 1), ["no request"])
    assert log[0].startswith("detector: Traceback")
    assert pass_request(child, core, ("rpc", 1, 2), plain.to_plain(TagsRequest({"a": "b"}, ()))) == ""
    assert [effect.error for effect in core.take_output()[1] if isinstance(effect, Answer)] == [""]
