"""`serfmp agent -dev` is only a set of defaults. test_readme.py runs such an agent."""

import json
import os
import subprocess

import pytest

from tests.harness.commands import SERFMP

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("flag", "variables", "overridden"),
    [
        ("-node=a", {}, set()),
        ("-bind=127.0.0.2", {}, {"bind"}),
        ("-registration=false", {}, {"registration"}),
        ("-dns-addr=", {}, {"dns_addr"}),
        ("-config-file=agent.toml", {}, {"http_addr"}),
        ("-node=a", {"SERFMP_ORCHESTRATION": "false"}, {"orchestration"}),
    ],
)
def test_flags_variables_and_files_override_the_defaults(tmp_path, flag, variables, overridden):
    (tmp_path / "agent.toml").write_text('http_addr = "127.0.0.1:8510"')
    command = [*SERFMP, "agent", "-dev", "-check", "-format=json", flag]
    rows = json.loads(subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables))
    defaults = {"bind", "standalone", "registration", "orchestration", "dns_addr", "http_addr", "state_dir"}
    assert {key for key, row in rows.items() if row["origin"] == "-dev"} == defaults - overridden


def test_of_the_directories_of_a_container_only_the_runtime_directory_is_used(tmp_path):
    variables = {f"{kind}_DIRECTORY": str(tmp_path) for kind in ("RUNTIME", "STATE", "LOGS")}
    command = [*SERFMP, "agent", "-dev", "-check", "-format=json"]
    rows = json.loads(subprocess.check_output(command, env=os.environ | variables))
    assert [key for key, row in rows.items() if row["origin"] in variables] == ["runtime_dir"]
