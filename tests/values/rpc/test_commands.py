"""The queues of clients that read slowly: watches of values, and long responses."""

from __future__ import annotations

import random

import pytest

from serfmp.client.value_results import READERS
from serfmp.io.rpc.client_queries import RESPONSE_BYTES_LIMIT
from serfmp.model.values import ValueEntry
from serfmp.process import frames
from serfmp.process.packing import unpack
from serfmp.values.rpc.commands import ValueQueue
from tests.io.rpc.stage import RpcStage, member


@pytest.mark.parametrize("seed", range(20))
def test_a_slow_watcher_ends_with_the_values_of_its_prefix(seed):
    chance, keys = random.Random(seed), ["a/1", "a/2", "a/3", "b"]
    entries = {key: ValueEntry(key, 1, "n", chance.choice([b"", None])) for key in keys}
    queue, seen = ValueQueue(1, "a/", entries), {}

    def read():
        entry = READERS["value-watch"](unpack(queue.take()))
        if entry.value is None:
            del seen[entry.key]
        else:
            seen[entry.key] = entry

    for version in range(2, 200):
        key = chance.choice(keys)
        entries[key] = ValueEntry(key, version, "n", chance.choice([b"x", None]))
        if chance.random() < 0.2:
            del entries[key]  # a tombstone that is forgotten
        queue.note_change(key)
        if queue.has_items and chance.random() < 0.3:
            read()
    for _ in keys:
        if queue.has_items:
            read()
    assert not queue.has_items
    assert seen == {key: entry for key, entry in entries.items() if key != "b" and entry.value is not None}


@pytest.mark.integration
@pytest.mark.parametrize(("count", "size"), [(600, 65536), (3000, 10_000)])
def test_a_client_that_reads_late_loses_responses_but_gets_the_end(count, size):
    with RpcStage(member("rpc1")) as stage:
        client = stage.client()
        client.send({"Command": "query", "Seq": 1}, {"Name": "dump"})
        stage.until(lambda: stage.state.pending, "the query is requested")
        generation, request = stage.state.pending[0]
        stage.answer({"ltime": 1, "id": 1, "seconds": 600.0})
        client.take(1)
        client.reading = False
        updates = [frames.QueryUpdate(request.number, "response", f"n{n}", bytes(size)) for n in range(count)]
        for update in (*updates, frames.QueryUpdate(request.number, "done", "", b"")):
            stage.hub.answer("rpc", generation, update)
        stage.answers["event"] = None, ""
        stage.client().ask("event", {"Name": "after all updates"})
        client.reading = True
        stage.until(lambda: client.values and client.values[-1].get("Type") == "done", "the end arrives")
        responses = len(client.values) // 2 - 1
        assert min(512, RESPONSE_BYTES_LIMIT // size - 1) <= responses < min(count, 2 * RESPONSE_BYTES_LIMIT // size)
