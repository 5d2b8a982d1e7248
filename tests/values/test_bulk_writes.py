"""Many writes to a real agent, which arrive together."""

import asyncio
import json
import re
import signal
import subprocess

import pytest

from serfmp.cli.commands.value.batches import Change, carry_out
from serfmp.client import AgentError, AsyncClient, Client
from serfmp.errors import UserError
from serfmp.values.limits import COMMIT_LIMIT
from tests.harness.commands import LIMIT_S, SERFMP

pytestmark = pytest.mark.integration


def start(launch, directory):
    return launch.serfmp("one", extra=["-orchestration", "-standalone", f"-state-dir={directory}/state"])


def read(agent):
    with Client(str(agent.options.rpc)) as client:
        return {entry.key: entry.value for entry in client.list_values()}


def test_concurrent_calls_keep_their_order_and_their_own_results_and_survive_a_kill(launch, tmp_path):
    agent, expected = start(launch, tmp_path), {f"k{number}": b"%d" % number for number in range(1000)}

    async def write():
        async with AsyncClient(str(agent.options.rpc)) as client:
            return await asyncio.gather(
                client.set_value("a", b"1"),
                client.set_value("/", b"1"),
                client.set_value("\udcff", b"1"),
                client.get_value("a"),
                client.delete_value("a"),
                client.set_value("b", b"1", wait_s=1),
                client.delete_value("b"),
                *(client.set_value(key, value) for key, value in expected.items()),
                return_exceptions=True,
            )

    written, invalid, undecodable, entry, *others = asyncio.run(write())
    assert all(isinstance(one, AgentError) and "not a valid key" in str(one) for one in (invalid, undecodable))
    assert (entry.value, entry.version) == (b"1", written.version)
    assert [one for one in others if isinstance(one, Exception)] == []
    agent.kill()
    assert read(start(launch, tmp_path)) == expected


def test_a_failed_import_lists_exactly_the_changes_that_it_made(launch, tmp_path, capsys):
    agent = start(launch, tmp_path)
    keys = ["first", "/", *(f"k{number}" for number in range(COMMIT_LIMIT))]
    failure = f"Failed at /, after {COMMIT_LIMIT - 1} of {len(keys)} changes: .*not a valid key"
    with Client(str(agent.options.rpc)) as client, pytest.raises(UserError, match=failure):
        carry_out(client, [Change(key, None, b"1") for key in keys], "text", is_dry=False)
    assert sorted(capsys.readouterr().out.splitlines()) == [f"add {key}" for key in read(agent)]


def test_an_interrupted_import_admits_the_changes_that_were_on_their_way(launch, tmp_path):
    agent, file = start(launch, tmp_path), tmp_path / "values.json"
    # The list of these keys overflows the pipe, so the import cannot end before the signal.
    file.write_text(json.dumps({f"{number:0120}": "1" for number in range(1000)}))
    words = [*SERFMP, "value", "import", f"-rpc-addr={agent.options.rpc}", file]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command:
        command.stdout.readline()
        command.send_signal(signal.SIGINT)
        _, errors = command.communicate(timeout=LIMIT_S)
    made, unknown = map(int, re.search(r"Interrupted after (\d+) of 1000 changes \((\d+) more may", errors).groups())
    assert 0 < made <= len(read(agent)) <= made + unknown < 1000
