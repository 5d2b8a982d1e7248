"""Scenarios of whole agents on another system, beside the real serf.

They use the stand-in of macOS, and Windows inside `scripts/with-wine`. `SERFMP_SYSTEM=linux` shows what Linux does.
"""

import os

import pytest

from tests.harness.systems import HAS_WINE, LINUX, POSIX, WINDOWS
from tests.platforms.sites import Site

SYSTEM = LINUX if os.environ.get("SERFMP_SYSTEM") == "linux" else WINDOWS if HAS_WINE else POSIX


@pytest.fixture(scope="session", params=[SYSTEM], ids=lambda system: system.name)
def system(request):
    return request.param


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as opened:
        yield opened


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as opened:
        yield opened
