"""What `serfmp render -dry-run` makes of an agent's members, services and values (docs/reference/templates.md)."""

import socket
from contextlib import ExitStack

import pytest

from serfmp.model.rpc_commands import UNSURE
from serfmp.render.cluster import describe_changes
from tests.client.scripted_agent import Refusal, create_member, create_value

NAMES = "{% for node in members %}{{ node.name }}\n{% endfor %}"


@pytest.fixture(autouse=True)
def close_socket_pairs(monkeypatch):
    """Close the sockets that a renderer leaves to the exit of its process."""
    create = socket.socketpair
    with ExitStack() as cleanup:
        monkeypatch.setattr(socket, "socketpair", lambda *kind: tuple(map(cleanup.enter_context, create(*kind))))
        yield


@pytest.fixture
def render(scripted, tmp_path, monkeypatch, capsys):
    """Provide a function that previews a template, and returns the exit code, the changed lines and other output."""
    monkeypatch.chdir(tmp_path)
    scripted.members[:] = [create_member("web", **{"svc.web": "80"}), create_member("own", serfmp="1")]
    scripted.stats["serf"] |= {"members": "2", "failed": "0", "member_time": "5"}
    scripted.answers["members-filtered"] = lambda request: {"Members": [] if request["Kept"] else scripted.members}
    scripted.answers["uptime"] = {"Seconds": 120.0}
    scripted.answers["value-list"] = {"Values": [create_value("color", b"green")]}

    def render(text, *flags):
        (tmp_path / "source").write_text(text)
        code = scripted.run("render", "-template=source:result", *(flags or ["-dry-run"]))
        out, err = capsys.readouterr()
        lines = out.splitlines()
        changes = [line for line in lines[2:] if line[0] in "+-"]
        return code, changes, err if changes else out + err

    return render


def test_a_dry_run_shows_the_difference_and_writes_nothing(render, tmp_path):
    assert render(NAMES) == (2, ["+own", "+web"], "")
    assert [path.name for path in tmp_path.iterdir()] == ["source"]
    (tmp_path / "result").write_text("gone\nown\n")
    assert render(NAMES) == (2, ["-gone", "+web"], "")
    (tmp_path / "result").write_text("own\nweb\n")
    assert render(NAMES) == (0, [], "")


def test_a_template_sees_services_and_only_one_that_uses_values_asks_for_them(scripted, render):
    assert render("{% for one in services.web %}{{ one.port }}\n{% endfor %}")[:2] == (2, ["+80"])
    assert scripted.received("value-list") == []
    assert render("{{ values.color }}\n")[:2] == (2, ["+green"])


@pytest.mark.parametrize(
    ("harm", "code", "text"),
    [
        (lambda agent: agent.members[1].update(Tags={}), 1, "orchestration"),
        (lambda agent: agent.answers.update({"value-list": Refusal("it broke")}), 1, "it broke"),
        (lambda agent: agent.answers.update({"value-list": Refusal(f"{UNSURE}: new")}), 3, "was not updated"),
        (lambda agent: agent.stats["serf"].update(values_doubt="it is behind"), 3, "was not updated: it is behind"),
    ],
)
def test_values_that_may_be_incomplete_hold_a_file_back_and_missing_ones_fail(
    scripted, render, tmp_path, harm, code, text
):
    (tmp_path / "result").write_text("blue\n")
    harm(scripted)
    result = render("{{ values.color }}\n")
    assert (result[:2], text in result[2]) == ((code, []), True)


def test_an_agent_that_has_not_joined_removes_no_member_from_a_file(scripted, render, tmp_path):
    (tmp_path / "result").write_text("own\nweb\n")
    del scripted.members[0]
    scripted.stats["serf"] |= {"members": "1", "joining": "true"}
    scripted.answers["uptime"] = {"Seconds": 1.0}
    assert render(NAMES)[:2] == (3, [])


@pytest.mark.parametrize(
    ("text", "flags", "code", "error"),
    [
        (NAMES, [], 0, ""),
        ("{% for", [], 1, "source"),
        (NAMES, ["-template=source:./result"], 1, "two templates have the same destination"),
        (NAMES, ["-wait=soon"], 1, "Invalid -wait"),
    ],
)
def test_a_check_needs_no_agent(scripted, render, text, flags, code, error):
    result = render(text, "-check", *flags)
    assert (result[0], error in result[2], scripted.received("handshake")) == (code, True, [])


def test_the_log_names_the_members_that_changed_since_the_last_rendering():
    before, after = (
        {"a": "alive", "b": "alive", "c": "alive"},
        {"a": "alive", "b": "failed", "d": "alive", "e": "alive"},
    )
    assert describe_changes(before, after) == " (failed: b; removed: c; joined: d, e)"
    assert describe_changes(None, after) == describe_changes(after, after) == ""


def test_all_templates_share_one_view_and_one_request_for_round_trips(scripted, render):
    coordinate = {"Vec": [0.0], "Error": 0.1, "Adjustment": 0.0, "Height": 0.0}
    scripted.answers["get-coordinate"] = {"Coord": coordinate, "Ok": True, "RoundTrips": {"own": 0.5, "web": 0.1}}
    text = NAMES.replace("members", "members | by_rtt")
    code, changes, _ = render(text, "-template=source:second", "-dry-run")
    assert (code, [line for line in changes if line[1].isalpha()]) == (2, ["+web", "+own"] * 2)
    assert len(scripted.received("get-coordinate")) == 1
