"""The operations of `serfmp services`."""

import json

import pytest

from serfmp.cli.catalog import load_command
from serfmp.cli.commands.completion import suggest
from serfmp.cli.commands.services.registration_files import read_services
from serfmp.errors import UserError
from tests.harness import Launcher
from tests.harness.addresses import LoopbackAllocator
from tests.harness.commands import run_command
from tests.harness.registering import connect, start_registry


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    with LoopbackAllocator() as loopback, Launcher(tmp_path_factory.mktemp("agents"), loopback) as launch:
        yield start_registry(launch, "a", tags={"svc.register": "81"})


def services(agent, line):
    done = run_command(agent, "services", *line.split())
    return done.returncode, done.stdout + done.stderr


@pytest.mark.integration
@pytest.mark.smoke
def test_a_script_registers_sends_a_heartbeat_and_deregisters(agent):
    line = "register web -id=web-1 -port=80 -address=127.0.0.2 -tag=a -tag=b -meta url=/?a=b -ttl=1h -remove-after=1h"
    assert services(agent, line) == (
        0,
        "Registered web-1; it counts as failing until you run serfmp services heartbeat web-1\n",
    )
    assert services(agent, "heartbeat web-1 -state=warning -output=slow") == (0, "")
    assert services(agent, "maintenance web-1 -reason=index") == (
        0,
        "web-1 is in maintenance; use -end to return it to service\n",
    )
    assert "maintenance  index; ttl service:web-1: warning (slow)\n" in services(agent, "-registered")[1]
    assert services(agent, "-end maintenance web-1") == (0, "web-1 is out of maintenance\n")
    (row,) = json.loads(services(agent, "-registered -format=json")[1])["registrations"]
    expected = {"port": 80, "address": "127.0.0.2", "tags": ["a", "b"], "meta": {"url": "/?a=b"}, "state": "warning"}
    assert {key: row[key] for key in expected} == expected
    assert services(agent, "deregister web") == (
        1,
        "web is a service name; deregister takes instance IDs: web-1\n",
    )
    assert services(agent, "deregister web-1") == (0, "Deregistered web-1\n")
    again = run_command(agent, "services", "deregister", "web-1")
    assert (again.returncode, again.stdout) == (0, "web-1 was not registered\n")
    assert "looked only at this agent" in again.stderr


@pytest.mark.integration
def test_a_file_registers_and_deregisters_all_its_services(agent, tmp_path):
    path = tmp_path / "services.toml"
    path.write_text('[[services]]\nname = "db"\n[[services]]\nname = "db"\nid = "db-2"\n')
    assert services(agent, f"register -file={path}") == (0, "Registered db\nRegistered db-2\n")
    with connect(agent) as client:
        assert [instance.id for instance in client.watch_service("db")] == ["db", "db-2"]
    assert services(agent, f"deregister -file={path}") == (0, "Deregistered db\nDeregistered db-2\n")


@pytest.mark.integration
def test_a_service_with_the_name_of_an_operation_is_listed(agent):
    code, text = services(agent, "register -passing -format=json")
    assert (code, [row["port"] for row in json.loads(text)["services"]]) == (0, [81])
    code, text = services(agent, "deregister register")
    assert (code, text.partition(";")[0]) == (1, "register is defined in the configuration")


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("register -port=80", "Expected: serfmp services register NAME"),
        ("register web -file=web.json", "Expected: serfmp services register NAME"),
        ("register web.json", "web.json looks like a file"),
        ("register web -every=1s -ttl=1s", "-every needs -http or -tcp"),
        ("register web -remove-after=1m", "-remove-after needs"),
        ("register web -meta=zone", "'zone' is not key=value"),
        ("register web -near", "-near applies only to the list"),
        ("web -port=80", "-port applies only to register"),
        ("web -registered", "takes no arguments"),
        ("registers web", "Unknown operation: registers"),
        ("web db", "at most one service"),
        ("heartbeat -state=passing", "Expected: .*heartbeat ID"),
        ("maintenance web -end -reason=why", "cannot be combined with -end"),
    ],
)
def test_a_wrong_line_is_refused_before_connecting(line, error, tmp_path):
    command = load_command("services")
    words = [*line.split(), f"-rpc-addr=unix://{tmp_path}/none"]
    with pytest.raises(UserError, match=error), command.make_context("services", words) as context:
        command.invoke(context)


@pytest.mark.integration
def test_the_shell_completes_operations_and_services(agent):
    found = suggest(["services", f"-rpc-addr={agent.options.rpc}"], "", can_list_files=False)
    operations = ["owner", "register", "deregister", "heartbeat", "maintenance"]
    assert [item.value for item in found] == [*operations, "register"]


@pytest.mark.parametrize(
    "text",
    ['{"name": "web"}', '[{"name": "web"}]', '{"service": {"name": "web"}}', 'name = "web"', '[service]\nname="web"'],
)
def test_a_file_has_one_service_or_a_list(text, tmp_path):
    (tmp_path / "web").write_text(text)
    assert read_services(str(tmp_path / "web"), pytest.fail) == [{"name": "web"}]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "it defines no services"),
        ('{"name": ', "Error reading"),
        ('service { name = "web" }', "does not read HCL"),
        ("name: web", "neither JSON nor TOML"),
        ('[{"name": "web"}, {"name": "web"}]', r"services\[1\]: an earlier service has the ID 'web'"),
        ('[{"name": "web", "port": -1}, {}]', r"(?s)services\[0\]: port.*services\[1\]: .*name"),
    ],
)
def test_all_mistakes_of_a_file_are_found_before_the_first_change(text, error, tmp_path):
    (tmp_path / "web").write_text(text)
    with pytest.raises(UserError, match=error):
        read_services(str(tmp_path / "web"), pytest.fail)


@pytest.mark.integration
def test_long_tags_are_cut_only_in_the_table(agent):
    tag = "e-" + "f" * 900
    assert services(agent, f"register micro -port=80 -tag={tag}")[0] == 0
    assert max(map(len, services(agent, "micro")[1].splitlines())) < 150
    assert tag in services(agent, "micro -format=json")[1]
    assert services(agent, "deregister micro")[0] == 0
