"""On Windows, text from other members does not become a command of `cmd`."""

import json
from types import SimpleNamespace

import pytest

from tests.harness.files import lines
from tests.harness.systems import HAS_WINE, LIMIT_S
from tests.platforms.sites import script, until, wait_status

pytestmark = [
    pytest.mark.integration,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not HAS_WINE, reason="needs scripts/with-wine"),
]

TEXT = 'a&echo x>injected&"&echo x>injected&"'

BATCH_FILES = {
    "safe.cmd": "setlocal EnableDelayedExpansion\nset /p PAYLOAD=\n>>by-batch echo !SERF_USER_EVENT! !PAYLOAD!\n",
    "unsafe.cmd": "@echo off\nset /p PAYLOAD=\n>>by-unsafe-batch echo %PAYLOAD%\n",
}


@pytest.fixture(scope="module")
def cluster(shared_site, system):
    home = shared_site.home("node")
    for name, text in BATCH_FILES.items():
        (home / name).write_text(text, newline="\r\n")
    handlers = [
        "user=>>by-line echo !SERF_USER_EVENT!",
        "user=safe.cmd",
        {"on": ["user"], "run": script(system, "record", "by-list")},
        "user:fixed=echo %SERF_USER_EVENT%",
        {"name": "line", "on": ["user"], "run": ">>by-unsafe-line echo %SERF_USER_EVENT%"},
        {"name": "batch", "on": ["user"], "run": ["unsafe.cmd"]},
    ]
    peer = shared_site.serf("peer")
    node = shared_site.serfmp(system, "node", {"event_handlers": handlers}, join=[peer])
    wait_status(peer, node, "alive")
    return SimpleNamespace(home=home, peer=peer, node=node)


def wait_line(path, line):
    until(lambda: path.exists() and line in path.read_text().splitlines(), f"{path.name} has {line}")


def test_name_and_payload_stay_text_in_the_safe_forms_and_the_others_are_not_run(cluster):
    cluster.peer.event(TEXT, TEXT.encode())
    wait_line(cluster.home / "by-line", TEXT)
    wait_line(cluster.home / "by-batch", f"{TEXT} {TEXT}")
    run = until(lambda: json.loads(lines(cluster.home / "by-list")[0]), "the run", ignoring=(ValueError, IndexError))
    assert (run["SERF_USER_EVENT"], run["input"]) == (TEXT, f"{TEXT}\n")
    cluster.node.wait_log("'line': not run, because cmd would execute SERF_USER_EVENT as a command", LIMIT_S)
    cluster.node.wait_log("'batch': not run, because cmd would execute its input as a command", LIMIT_S)

    cluster.peer.event("1==1 echo")
    refusal = "'line': not run"
    until(lambda: cluster.node.log().count(refusal) == 2, "a name with separators is refused")

    cluster.peer.event("plain", b"v1.2")
    wait_line(cluster.home / "by-unsafe-line", "plain")
    wait_line(cluster.home / "by-unsafe-batch", "v1.2")
    assert not (cluster.home / "injected").exists()


@pytest.mark.parametrize("command", [("agent", "-check", "-config-file=agent.json"), ("doctor",)], ids=" ".join)
def test_only_the_unsafe_forms_get_a_warning(cluster, system, command):
    output = " ".join(system.run(*command, agent=cluster.node)[1].split())
    unsafe = "is unsafe: cmd would execute text from other members at"
    assert f"'line' {unsafe} %SERF_USER_EVENT% in its command" in output
    assert f"'batch' {unsafe} %PAYLOAD% in line 3 of unsafe.cmd" in output
    assert output.count(unsafe) == 2
