"""The shortest test of a whole agent: its processes start, reach each other and end."""

import pytest

from tests.harness import eventually
from tests.harness.commands import run_command

pytestmark = [pytest.mark.integration, pytest.mark.smoke]


def test_an_agent_runs_a_handler_stores_a_value_and_leaves(launch, tmp_path):
    handled = tmp_path / "handled"
    agent = launch.serfmp(
        "alone",
        tags={"svc.web": "8080"},
        handlers=[f"user:deploy=cat > {handled}"],
        extra=["-orchestration", f"-state-dir={tmp_path / 'state'}"],
    )

    def output_of(*words):
        done = run_command(agent, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    output_of("event", "-coalesce=false", "deploy", "v2")
    eventually(lambda: handled.exists() and handled.read_text() == "v2\n", 60, "the handler has got the payload")
    output_of("value", "set", "color", "blue")
    assert output_of("value", "get", "color").strip() == "blue"
    assert "web" in output_of("services")
    output_of("leave")
    assert agent.wait_exit(60) == 0
