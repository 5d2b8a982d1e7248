"""A restart or a reload of a real agent changes nothing that its peers see of a healthy service."""

import re
import signal

import pytest

from serfmp.client import Client
from tests.agent.test_reload import reload, write
from tests.harness import eventually

pytestmark = pytest.mark.integration

DEADLINE_S = 30.0
SLOW_CHECK = {"run": "sleep 0.3"}
"""Its first result comes after the join."""


def wait_tags(observer, tags):
    def has_tags():
        web = observer.members().get("web")
        return web is not None and tags.items() <= web.tags.items()

    eventually(has_tags, DEADLINE_S, f"{observer!r} shows {tags}")


def changes(observer):
    return re.findall(r"EventMember(\w+): web", observer.log())


def refused_probes(observer):
    with Client(str(observer.options.rpc)) as client:
        return sum(entry.finding == "stream-failed" for entry in client.why("web").entries)


@pytest.mark.parametrize("has_state_dir", [False, True])
def test_a_restart_that_outlasts_the_signs_of_a_crash_is_not_seen(launch, tmp_path, has_state_dir):
    write(tmp_path / "web.json", services=[{"name": "web", "port": 80, "check": SLOW_CHECK}])
    extra = [f"-config-file={tmp_path}/web.json", *([f"-state-dir={tmp_path}/state"] if has_state_dir else [])]
    observer = launch.serfmp("observer", profile="lan")
    old = launch.serfmp("web", profile="lan", extra=extra, join=[observer])
    wait_tags(observer, {"svc.web": "80"})
    old.signal(signal.SIGTERM)
    assert old.wait_exit(DEADLINE_S) == 1
    eventually(lambda: refused_probes(observer) >= 2, DEADLINE_S, "a whole probe has failed")
    new = launch.serfmp("web", profile="lan", extra=extra, join=[observer], bind=old.bind)
    new.wait_log("Service 'web' is passing", DEADLINE_S)
    new.wait_log("joined: 1 nodes", DEADLINE_S)
    new.set_tags({"done": "1"})
    wait_tags(observer, {"done": "1"})
    observer.wait_log("EventMemberUpdate: web", DEADLINE_S)
    assert changes(observer) == ["Join", "Update"]
    assert "Suspect web" not in observer.log()
    # Without stored results, the end of the wait for the first one is an update in the agent's own log.
    updates = ["Update"] * (1 if has_state_dir else 2)
    eventually(lambda: changes(new) == ["Join", *updates], DEADLINE_S, f"the agent logs {updates}")


@pytest.mark.interop
def test_serf_ignores_the_notice_without_a_word(launch):
    serf = launch.serf("serf", profile="lan")
    web = launch.serfmp("web", profile="lan", join=[serf])
    wait_tags(serf, {})
    web.wait_log("joined: 1 nodes", DEADLINE_S)
    web.signal(signal.SIGTERM)
    assert web.wait_exit(DEADLINE_S) == 1
    assert re.findall(r".*\[(?:WARN|ERR)\].*", serf.log()) == []
    assert changes(serf) == ["Join"]


def test_no_reload_sets_a_healthy_service_down(launch, tmp_path):
    file, web = tmp_path / "web.json", {"name": "web", "port": 80}
    other = {"name": "other", "port": 90, "check": SLOW_CHECK}
    changed = web | {"check": {"run": "sleep 0.2", "fall": 1}}
    steps = [
        ({"services": [web | {"check": SLOW_CHECK}]}, {}),
        ({"services": [web | {"check": SLOW_CHECK}]}, {}),
        ({"services": [changed]}, {}),
        ({"services": [changed, other]}, {"svc.other": "90"}),
        ({"services": [changed, other], "event_handlers": ["true"]}, {}),
        ({"services": [changed, other], "tags": {"a": "1"}}, {"a": "1"}),
        ({"services": [changed | {"port": 81}]}, {"svc.web": "81"}),
    ]
    write(file, services=[web])
    write(tmp_path / "base.json", disable_coalescing=True)
    agent = launch.serfmp("web", extra=[f"-config-file={tmp_path}/base.json", f"-config-file={file}"])
    updates = agent.stream("member-update")
    for content, tags in steps:
        write(file, **content)
        reload(agent, "Reloaded")
        wait_tags(agent, tags)
    updates.wait_for(lambda record: "'81'" in str(record), DEADLINE_S, "the last change")
    assert ":down" not in str(updates.records)
