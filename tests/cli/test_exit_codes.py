"""Exit codes that scripts rely on, read from a real process. The release check runs this file, too."""

import pytest

from tests.harness.commands import run_command

pytestmark = [pytest.mark.integration, pytest.mark.smoke]


def test_value_tells_a_missing_key_from_one_that_may_not_have_arrived(launch, loopback, tmp_path):
    flags = {"alone": "-standalone", "joining": f"-retry-join={loopback.endpoint(loopback.address())}"}
    codes = {}
    for name, flag in flags.items():
        agent = launch.serfmp(name, extra=["-orchestration", f"-state-dir={tmp_path / name}", flag])
        codes[name] = run_command(agent, "value", "get", "color").returncode
    assert codes == {"alone": 1, "joining": 2}
