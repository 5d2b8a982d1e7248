"""Fixtures for the tests of SWIM."""

import pytest

from tests.detector.rig import Rig


@pytest.fixture
def rig() -> Rig:
    """Return a core that knows x, alive at incarnation 5, with an empty queue."""
    rig = Rig()
    rig.alive(incarnation=5)
    rig.take()
    rig.forget_queue()
    return rig
