"""Every test here runs a mixed cluster, and is skipped without the right to capture its packets."""

import pytest

from tests.harness import can_sniff


@pytest.fixture(autouse=True)
def _needs_capture() -> None:
    if not can_sniff():
        pytest.skip("capturing packets needs Linux and CAP_NET_RAW")
