"""Responses of up to 64 KiB reach askers of both kinds over TCP, also with encryption."""

import base64
import json
import random

import pytest

from tests.harness import AnswerRecord

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
LIMIT = 64 * 1024
KEY = base64.b64encode(bytes(range(32))).decode()


@pytest.mark.parametrize("flags", [[], [f"-encrypt={KEY}"]], ids=["plain", "encrypted"])
def test_a_long_response_arrives_whole_and_once(launch, tmp_path, flags):
    content = random.Random(1).randbytes(LIMIT)
    (tmp_path / "content").write_bytes(content)
    handler = {"on": ["query:long"], "run": f"head -c $(cat) {tmp_path}/content", "response_limit": "64KiB"}
    (tmp_path / "c.json").write_text(json.dumps({"event_handlers": [handler]}))
    target = launch.serfmp("target", extra=[*flags, f"-config-file={tmp_path}/c.json"])
    serf = launch.serf("serf", join=[target], extra=flags)
    askers = [serf, launch.serfmp("ours", join=[target, serf], extra=flags), target]
    for asker in askers:
        asker.wait_statuses(dict.fromkeys(("target", "serf", "ours"), "alive"), DEADLINE_S)
    streams = []
    for asker in askers:
        for size in (900, 1024, 2000, LIMIT):
            stream = asker.client().query("long", b"%d" % size, timeout_s=DEADLINE_S, nodes=["target"], relay_factor=1)
            stream.wait_for(lambda record: record.kind == "response", DEADLINE_S, f"{size} bytes at {asker.node}")
            streams.append((stream, size))
    for stream, size in streams:
        responses = [
            record for record in stream.records if isinstance(record, AnswerRecord) and record.kind == "response"
        ]
        assert [(record.sender, record.payload) for record in responses] == [("target", content[:size])]
    assert [line for line in serf.log().splitlines() if "[ERR]" in line or "[WARN]" in line] == []
