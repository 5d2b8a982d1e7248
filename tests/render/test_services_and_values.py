"""`services` and `values` in templates."""

import json
import shlex

import pytest

from serfmp.client import Client
from serfmp.errors import UserError
from serfmp.render.filters import TextMap
from serfmp.wire.messages import Alive, Dead
from serfmp.wire.tags import encode_tags
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.invented_members import PORT, VERSIONS, address, send_gossip
from tests.harness.waiting import let_pass
from tests.render.test_render import DEADLINE_S, renderer
from tests.render.test_templates import compiled, node

NODES = [
    node("a", dc="x", **{"svc.web": "80", "svc.items": "1"}),
    node("bb", **{"svc.web": "81:down"}),
    node("ccc", "failed", **{"svc.web": "82"}),
]
VALUES = TextMap({"app/limits": '\ufeff{"open": 5}', "items": "x"})
FOLLOWED = "{{ services.web | passing | length }} {{ values['app/color'] | default('none') }}"


def render(directory, text, read_values=lambda: VALUES):
    return compiled(directory, text).render(NODES, "a", 7, read_values).decode()


@pytest.mark.parametrize(
    ("template", "result"),
    [
        ("{% for s in services.web %}{{ s.node }}:{{ s.port }}:{{ s.state }} {% endfor %}",
         "a:80:passing bb:81:failing ccc:82:unreachable "),
        ("{{ services.web | passing | map(attribute='name') | join }}", "a"),
        ("{{ services.web | where(tag='dc=x') | length }}{{ (services.web | by_rtt)[0].node }}", "1bb"),
        ("{{ services.web | selectattr('state', 'eq', 'failing') | list | length }}", "1"),
        ("{{ services['none'] | passing | length }} {{ services.items[0].port }}", "0 1"),
        ("{% for name, all in services | items %}{{ name }}={{ all | length }} {% endfor %}", "items=1 web=3 "),
        ("{{ '\"state\": \"passing\"' in services | json }}", "True"),
        ("{{ (values['app/limits'] | from_json).open }} {{ values.items }} {{ values.no | default(1) }}", "5 x 1"),
        ("{{ values | items | map('first') | join(' ') }}", "app/limits items"),
    ],
)  # fmt: skip
def test_a_template_reads_services_and_values(tmp_path, template, result):
    assert render(tmp_path, template) == result


@pytest.mark.parametrize(
    ("template", "error"),
    [
        ("{{ services['web/1'] }}", "invalid service name 'web/1'"),
        ("{{ services.web[0].ip }}", "an instance has no field 'ip'; its fields are name, address, port"),
        ("{{ members | map(attribute='ip') | join }}", "a member has no field 'ip'; its fields are name, address"),
        ("{{ services.web | tagged }}", "tagged requires one or more strings"),
        ("{{ services.web[0].state == 'pasing' }}", "unknown state 'pasing' (did you mean passing?)"),
        ("{{ members | passing }}", "passing requires the instances of one service"),
        ("{{ services | passing }}", "passing requires the instances of one service"),
        ("{{ values['app/no'] }}", "'app/no' is not set"),
        ("{{ values['app/no'] | from_json }}", "'app/no' is not set"),
        ("{{ values.items | from_json }}", "from_json: invalid JSON"),
    ],
)
def test_a_mistake_names_its_line(tmp_path, template, error):
    with pytest.raises(UserError) as raised:
        render(tmp_path, f"\n{template}")
    assert str(raised.value).startswith(f"{tmp_path}/t.j2:2: {error}")


@pytest.mark.integration
@pytest.mark.parametrize("template", ["{{ values.a | default('b') }}", "{{ values | items | list }}"])
def test_values_need_orchestration_but_a_variable_of_that_name_does_not(launch, tmp_path, template):
    agent = launch.serfmp("plain")
    (tmp_path / "uses.j2").write_text(template)
    (tmp_path / "sets.j2").write_text("{% if members %}{% set values = 3 %}{% endif %}{{ values }}")
    flags = [f"-template={tmp_path}/{name}.j2:{tmp_path}/{name}" for name in ("uses", "sets")]
    done = run_command(agent, "render", "-once", *flags)
    assert done.returncode == 1
    assert "uses.j2:1: the key-value store requires orchestration" in done.stderr
    assert ((tmp_path / "uses").exists(), (tmp_path / "sets").read_text()) == (False, "3")


@pytest.mark.integration
@pytest.mark.parametrize("is_handler", [False, True], ids=["command", "handler"])
def test_a_change_of_a_service_or_a_value_renders_again(launch, tmp_path, is_handler):
    source, out = tmp_path / "t.j2", tmp_path / "out"
    source.write_text(FOLLOWED)
    handlers = [{"render": {"source": str(source), "destination": str(out), "wait": "50ms:1s"}}] if is_handler else []
    config = {"services": [{"name": "web", "port": 80}], "state_dir": f"{tmp_path}/state", "event_handlers": handlers}
    (tmp_path / "a.json").write_text(json.dumps(config))
    agent = launch.serfmp("one", extra=["-orchestration", f"-config-file={tmp_path}/a.json"])

    def wait_for(text):
        eventually(lambda: out.exists() and out.read_text() == text, DEADLINE_S, f"the file has {text!r}")

    destination = tmp_path / "unused" if is_handler else out
    with renderer(agent, f"-template={source}:{destination}"), Client(str(agent.options.rpc)) as client:
        client.set_value("app/other", b"a new agent without any values would wait")
        wait_for("1 none")
        client.drain()
        wait_for("0 none")
        client.set_value("app/color", b"green")
        wait_for("0 green")
        client.delete_value("app/color")
        wait_for("0 none")


@pytest.mark.integration
@pytest.mark.parametrize("own", [{}, {"svc.lb": "80"}])
def test_a_new_agent_without_seeds_writes_no_empty_file_until_it_is_found(launch, tmp_path, own):
    source, out = tmp_path / "t.j2", tmp_path / "out"
    source.write_text("{{ services.web | length }}")
    handlers = [{"render": {"source": str(source), "destination": str(out), "wait": "50ms:1s"}}]
    handlers[0]["render"]["reload"] = f"cat {shlex.quote(str(out))} >> {shlex.quote(str(tmp_path))}/loaded"
    (tmp_path / "a.json").write_text(json.dumps({"event_handlers": handlers}))
    first = launch.serfmp("first", tags=own, extra=[f"-config-file={tmp_path}/a.json"])
    let_pass(3)
    launch.serfmp("web", join=[first], tags={"svc.web": "80"})
    assert eventually((tmp_path / "loaded").read_text, DEADLINE_S, "a reload", ignoring=(OSError,)) == "1"


@pytest.mark.integration
@pytest.mark.interop
def test_a_file_waits_for_a_record_only_while_the_agent_is_new(launch, tmp_path):
    source, out = tmp_path / "t.j2", tmp_path / "out"
    source.write_text("{{ services.web | map(attribute='port') | join }}")
    out.write_text("old")
    unsent = {"svc-record": "0" * 16}  # Serf never sends that record
    owner = launch.serf("owner", tags={"svc.web": "80", **unsent})
    agent = launch.serfmp("new", join=[owner])
    agent.wait_statuses({"owner": "alive", "new": "alive"}, DEADLINE_S)
    with renderer(agent, f"-template={source}:{out}") as process:
        assert "was not updated: the agent does not have the current instances of owner" in process.stderr.readline()
        assert out.read_text() == "old"
        owner.client().call("tags", {"DeleteTags": ["svc-record"]})
        eventually(lambda: out.read_text() == "80", DEADLINE_S, "the file is rendered")
        with Client(str(agent.options.rpc)) as client:
            eventually(lambda: "doubt" not in client.stats()["serf"], DEADLINE_S, "the agent knows its cluster")
        owner.client().call("tags", {"Tags": {"svc.web": "81", **unsent}})
        eventually(lambda: out.read_text() == "81", DEADLINE_S, "the missing record does not hold the file")


@pytest.mark.integration
def test_a_template_that_changes_its_services_does_not_affect_the_next_one(launch, tmp_path):
    source = tmp_path / "t.j2"
    source.write_text("{{ services.web.pop().port }}{% do services.clear() %}")
    agent = launch.serfmp("one", tags={"svc.web": "80"})
    done = run_command(agent, "render", "-once", *(f"-template={source}:{tmp_path}/{name}" for name in "ab"))
    assert done.returncode == 0, done.stderr
    assert [(tmp_path / name).read_text() for name in "ab"] == ["80", "80"]


@pytest.mark.integration
def test_join_timeout_forces_a_file_with_services_on_an_agent_that_has_not_joined(launch, loopback, tmp_path):
    source, out = tmp_path / "t.j2", tmp_path / "out"
    source.write_text("{{ services.web | length }}")
    agent = launch.serfmp("one", extra=[f"-retry-join={loopback.endpoint()}"])
    for _ in "first file", "existing file":
        done = run_command(agent, "render", "-once", "-join-timeout=1ms", f"-template={source}:{out}")
        assert (done.returncode, out.read_text()) == (0, "0")
        out.write_text("old")


@pytest.mark.integration
def test_a_service_that_was_already_failing_keeps_no_dead_host_in_the_file_of_the_next_run(launch, tmp_path):
    source, out = tmp_path / "t.j2", tmp_path / "out"
    source.write_text("{{ services.web | passing | length }} {{ services.sick | passing | length }}")
    other = launch.serfmp("other", tags={"svc.web": "80"})
    agent = launch.serfmp("one", tags={"svc.web": "80", "svc.sick": "81:down"}, join=[other])

    def render_once():
        return run_command(agent, "render", "-once", f"-template={source}:{out}").returncode, out.read_text()

    agent.wait_statuses({"one": "alive", "other": "alive"}, DEADLINE_S)
    assert render_once() == (0, "2 0")
    other.kill()
    agent.wait_statuses({"one": "alive", "other": "failed"}, DEADLINE_S)
    assert [render_once(), render_once()] == [(0, "1 0")] * 2


@pytest.mark.integration
def test_only_a_failure_waits_for_coalescing_so_a_host_that_returns_changes_no_file(launch, tmp_path):
    source, out, history = tmp_path / "t.j2", tmp_path / "out", tmp_path / "history"
    source.write_text("{{ services.web | passing | map(attribute='port') | join(' ') }}\n")
    patient = {"coalesce_period": "1h", "quiescent_period": "1h", "suspicion_mult": 100, "fast_fail_timeout": "0s"}
    (tmp_path / "a.json").write_text(json.dumps(patient))
    agent_flags = [f"-config-file={tmp_path}/a.json"]
    agent = launch.serfmp("a", tags={"svc.web": "1"}, extra=agent_flags, profile="lan")
    other = launch.serfmp("b", tags={"svc.web": "2"}, join=[agent], extra=agent_flags, profile="lan")

    def announce(incarnation):
        send_gossip(agent, [Alive(incarnation, "c", address(0), PORT, encode_tags({"svc.web": "3"}), VERSIONS)])

    def wait_for(*lines):
        # The renderer would read all members after a minute anyway.
        eventually(lambda: history.exists() and history.read_text().splitlines() == [*lines], 30, f"reloads: {lines}")

    with renderer(agent, f"-template={source}:{out}:cat {out} >> {history}"):
        wait_for("1 2")
        announce(1)
        wait_for("1 2", "1 2 3")
        send_gossip(agent, [Dead(1, "c", "b")])
        agent.wait_statuses({"a": "alive", "b": "alive", "c": "failed"}, DEADLINE_S)
        other.set_tags({"svc.web": "2:down"})
        wait_for("1 2", "1 2 3", "1 3")
        announce(2)
        agent.wait_statuses(dict.fromkeys("abc", "alive"), DEADLINE_S)
        other.set_tags({"svc.web": "4"})
        wait_for("1 2", "1 2 3", "1 3", "1 4 3")


@pytest.mark.integration
def test_a_host_that_returns_and_fails_again_within_the_coalescing_period_leaves_the_file(launch, tmp_path):
    source, out = tmp_path / "t.j2", tmp_path / "out"
    source.write_text("{{ services.web | passing | map(attribute='port') | join(' ') }}")
    slow = {"coalesce_period": "5s", "quiescent_period": "5s", "suspicion_mult": 100, "fast_fail_timeout": "0s"}
    (tmp_path / "a.json").write_text(json.dumps(slow))
    agent = launch.serfmp("a", tags={"svc.web": "1"}, extra=[f"-config-file={tmp_path}/a.json"], profile="lan")
    launch.serfmp("b", join=[agent], extra=[f"-config-file={tmp_path}/a.json"], profile="lan")

    def wait_for(text):
        # The renderer would read all members after a minute anyway.
        eventually(lambda: out.exists() and out.read_text() == text, 20, f"the file has {text}")

    with renderer(agent, f"-template={source}:{out}"):
        wait_for("1")
        for incarnation in 1, 2:
            send_gossip(agent, [Alive(incarnation, "c", address(0), PORT, encode_tags({"svc.web": "3"}), VERSIONS)])
            wait_for("1 3")
            send_gossip(agent, [Dead(incarnation, "c", "b")])
            wait_for("1")
