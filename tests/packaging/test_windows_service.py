"""The arguments of the WinSW example run an agent, which leaves when the wrapper sends Ctrl-C."""

import shlex
import signal
from xml.etree import ElementTree as ET

import pytest

from tests.harness.systems import LIMIT_S
from tests.manual.pages import ROOT

pytestmark = pytest.mark.integration

SERVICE = ET.parse(ROOT / "packaging/windows/serfmp-service.xml")


def test_the_service_runs_in_the_directories_that_the_page_creates_and_stops_without_a_failure(launch, tmp_path):
    assert r"mkdir C:\serfmp\etc C:\serfmp\var" in (ROOT / "docs/reference/platforms.md").read_text()
    for directory in ("etc", "var"):
        (tmp_path / directory).mkdir()
    command, *flags = shlex.split(SERVICE.findtext("arguments").replace("%BASE%", ".").replace("\\", "/"))
    assert command == "agent"
    # The launcher names a runtime directory that is short enough for unix sockets.
    flags = [flag for flag in flags if not flag.startswith("-runtime-dir=")]
    agent = launch.serfmp("windows", directory=tmp_path, extra=flags)
    agent.signal(signal.SIGINT)
    assert agent.wait_exit(LIMIT_S) == 0
