"""The command of the launchd example runs an agent, with the settings that docs/reference/platforms.md gives it."""

import plistlib
import re
import signal

import pytest

from tests.harness.systems import LIMIT_S, POSIX
from tests.manual.pages import ROOT

JOB = plistlib.loads((ROOT / "packaging/launchd/serfmp.plist").read_bytes())


@pytest.mark.integration
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 1)])
def test_the_job_leaves_when_launchd_stops_it_and_is_started_again_after_an_interrupt(launch, tmp_path, number, code):
    program, command, *flags = JOB["ProgramArguments"]
    assert (program, command) == ("/opt/serfmp/bin/serfmp", "agent")
    page = (ROOT / "docs/reference/platforms.md").read_text()
    settings, path = re.search(r"echo '(.*)' > /opt/serfmp/(\S+)", page).groups()
    for directory in re.search(r"mkdir (.*)", page)[1].split():
        (tmp_path / directory.removeprefix("/opt/serfmp/")).mkdir()
    (tmp_path / path).write_text(settings)
    flags = [flag.replace("/opt/serfmp", ".") for flag in flags if not flag.startswith("-runtime-dir=")]
    agent = launch.serfmp("mac", python=POSIX.python, directory=tmp_path, extra=flags)
    agent.signal(number)
    assert (agent.wait_exit(LIMIT_S), JOB["KeepAlive"]) == (code, {"SuccessfulExit": False})


def test_handlers_of_the_job_find_serfmp_and_the_programs_of_the_system():
    directories = JOB["EnvironmentVariables"]["PATH"].split(":")
    assert {JOB["ProgramArguments"][0].removesuffix("/serfmp"), "/usr/bin", "/bin"} <= set(directories)
