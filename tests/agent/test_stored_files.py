"""An agent opens the files that version 0.1.0 has stored. They must never be changed: add a folder for a new format."""

import json
import shutil

import pytest

from serfmp.client import Client
from tests.manual.pages import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.smoke]


def test_an_agent_starts_on_the_files_of_0_1_0_and_knows_all_that_they_hold(launch, tmp_path):
    stored = shutil.copytree(ROOT / "tests/data/stored-0.1.0", tmp_path / "stored")
    keys, tags = (json.loads((stored / name).read_text(encoding="utf-8")) for name in ("keyring.json", "tags.json"))
    peer = launch.serfmp("b", extra=[f"-encrypt={keys[0]}"])
    snapshot = stored / "snapshot"
    snapshot.write_text(snapshot.read_text().replace("127.43.0.2:7946", str(peer.bind)))
    agent = launch.serfmp(
        "a",
        extra=[f"-config-dir={stored}/agent.json", f"-config-file={stored}/more.toml"],
        prefix=["env", "-C", str(stored)],
    )
    agent.wait_statuses({"a": "alive", "b": "alive"}, 60)
    assert agent.members()["a"].tags == tags
    with Client(str(agent.options.rpc)) as client:
        clocks = client.stats()["serf"]
        assert (int(clocks["event_time"]), int(clocks["query_time"])) == (6, 8)
        assert set(client.list_keys().keys) == set(keys)
        assert {handler.name or handler.command for handler in client.handlers()} == {"true", "inventory", "echo 1"}
        assert {setting.key: setting.value for setting in client.config()}["user_event_size_limit"] == 1024
