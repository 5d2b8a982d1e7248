"""systemd lets a stopping agent use all of `script_grace`."""

import json

import pytest

from tests.harness.debian import install
from tests.harness.hosts import hosts

pytestmark = [pytest.mark.integration, pytest.mark.root]


@pytest.mark.parametrize(
    "command",
    ["systemctl restart serfmp", pytest.param("serfmp leave; systemctl stop serfmp", marks=pytest.mark.release)],
)
def test_a_handler_can_run_beyond_the_stop_timeout_and_the_watchdog_of_the_unit(command):
    handler = "user=cd /var/lib/serfmp; touch began; sleep 45; touch finished"
    with hosts("web1") as (host,):
        install(host)
        host.write("/etc/serfmp/agent.json", json.dumps({"script_grace": "5m", "event_handlers": [handler]}))
        host.run("systemctl restart serfmp; serfmp event work; until [ -e /var/lib/serfmp/began ]; do sleep 0.1; done")
        host.run(command)
        assert "finished" in host.run("ls /var/lib/serfmp/").split()
        assert "Failed with result" not in host.journal("serfmp")
