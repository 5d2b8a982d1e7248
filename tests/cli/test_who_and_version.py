"""Versions of agents, senders of events, `-v`, and handlers that only rollouts run."""

import json
import socket
import subprocess
import sys

import pytest

import serfmp
from serfmp.wire.messages import META_MAX
from serfmp.wire.tags import add_version, decode_tags, decode_version, encode_tags
from tests.harness import eventually
from tests.harness.commands import run_command

DEADLINE_S = 60


@pytest.mark.parametrize(("size", "version"), [(0, "1.2.3"), (META_MAX - 13, "1.2.3"), (META_MAX - 12, "")])
def test_the_version_follows_the_tags_if_they_leave_room(size, version):
    meta = add_version(encode_tags({"a": "x" * size}), "1.2.3")
    assert (decode_tags(meta), decode_version(meta)) == ({"a": "x" * size}, version)


@pytest.mark.parametrize("meta", [b"", b"web", b"\xff", b"\xff\x81", b"\xff\x80\x01", b"\xff\x80\xa5ab"])
def test_other_metadata_has_no_version(meta):
    assert decode_version(meta) == ""


@pytest.mark.integration
@pytest.mark.interop
def test_versions_travel_through_serf_and_are_no_tags(launch):
    first = launch.serfmp("a", tags={"role": "web"})
    middle = launch.serf("b", join=[first])
    last = launch.serfmp("c", join=[middle])
    last.wait_statuses(dict.fromkeys("abc", "alive"), DEADLINE_S)
    rows = json.loads(run_command(last, "members", "-detailed", "-format=json").stdout)["members"]
    assert [row["version"] for row in rows] == [serfmp.__version__, None, serfmp.__version__]
    assert run_command(last, "members", "-detailed", "-name=b").stdout.endswith("Version: unknown\n")
    assert f"version = {serfmp.__version__}" in run_command(last, "info").stdout
    assert run_command(middle, "members", "-detailed").returncode == 0
    assert middle.members()["a"].tags == {"role": "web"}
    assert "[ERR]" not in middle.log()


def run_program(*words):
    return subprocess.run([sys.executable, "-m", "serfmp", *words], capture_output=True, check=True).stdout


@pytest.mark.integration
def test_senders_are_logged_and_only_a_rollout_runs_its_handler(launch, tmp_path):
    handlers = [f"rollout:deploy=cat >> {tmp_path}/deployed", "query:deploy2=echo ok"]
    flags = ["-orchestration", "-standalone", f"-state-dir={tmp_path}/state"]
    agent = launch.serfmp("a", handlers=handlers, extra=flags)
    assert run_command(agent, "event", "hello", "12345").returncode == 0
    assert "Total Responses: 0" in run_command(agent, "query", "-timeout=1s", "deploy", "plain").stdout
    for text in ("Event 'hello' (5 bytes) sent by ", "Query 'deploy' (5 bytes)", f"@{socket.gethostname()} "):
        eventually(lambda text=text: text in agent.log(), DEADLINE_S, text)
    for words in (["rollout", "deploy", "verbose"], ["drain"], ["value", "set", "a"], ["services"]):
        done = run_command(agent, *words, "-v")
        assert (done.returncode != 0, "-v" in done.stderr) == (True, True), words
    assert run_program("render", "--version") == run_program("version")
    assert run_command(agent, "rollout", "deploy", "v2", "-gate=0").returncode == 0
    assert (tmp_path / "deployed").read_text() == "v2\n"
