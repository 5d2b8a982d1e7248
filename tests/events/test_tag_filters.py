"""The option `tags` of handlers."""

import json

import pytest

from serfmp.client import AgentError, Client
from serfmp.config.handlers import parse_handlers
from serfmp.errors import UserError
from serfmp.model.events import EventKind, MembersChanged, UserEventReceived
from serfmp.model.members import Member, MemberStatus
from tests.harness import eventually
from tests.harness.files import lines


@pytest.mark.parametrize(
    ("wanted", "tags", "earlier", "is_selected"),
    [
        ({"role": "web"}, {"role": "web"}, None, True),
        ({"role": "web|api"}, {"role": "web-old"}, None, False),
        ({"role": "web|api"}, {"role": "old-api"}, None, False),
        ({"role": "web"}, {"role": "web\n"}, None, False),
        ({"role": "web", "dc": "1"}, {"role": "web"}, None, False),
        ({"role": ""}, {}, None, True),
        ({"role": "web", "dc": "1"}, {"dc": "1"}, {"role": "web"}, True),
        ({"role": "web", "dc": "1"}, {"role": "db", "dc": "1"}, {"role": "web", "dc": ""}, False),
    ],
)
def test_a_member_is_selected_if_its_whole_values_match_or_did(wanted, tags, earlier, is_selected):
    (spec,) = parse_handlers([{"run": "x", "tags": wanted}])
    member = Member("m", bytes(4), 1, tags, MemberStatus.ALIVE, (1, 5, 2, 2, 5, 5))
    event = MembersChanged(1, EventKind.MEMBER_UPDATE, (member,), {"m": earlier} if earlier else {})
    assert (spec.runs(event), len(spec.narrow(event).members)) == (is_selected, is_selected)
    assert spec.runs(UserEventReceived(1, 1, "e", b"", coalesce=False))


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ({"tags": "role=web"}, "tags: an object such as"),
        ({"tags": {"port": 80}}, "tags.port: expected a string"),
        ({"tags": {"role": "a)|(b"}}, "tags.role: .*regular expression"),
        ({"tags": {"role": "web"}, "on": ["user"]}, "'on' includes none"),
    ],
)
def test_wrong_tags_are_refused(entry, error):
    with pytest.raises(UserError, match=error):
        parse_handlers([{"run": "x", **entry}])


@pytest.mark.integration
@pytest.mark.parametrize("is_coalescing", [True, False])
def test_a_handler_follows_a_member_into_and_out_of_its_tags(launch, tmp_path, is_coalescing):
    seen = tmp_path / "seen"
    handler = {"name": "pool", "tags": {"role": "web"}, "run": f'cut -f1,3 | sed "s/^/$SERF_EVENT /" >> {seen}'}
    settings = {"event_handlers": [handler], "disable_coalescing": not is_coalescing}
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    one = launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])
    two = launch.serfmp("two", tags={"role": "web"}, join=[one])
    expected = ["member-join two\tweb"]
    with Client(str(two.options.rpc)) as client:
        for role in ("db", "web"):
            eventually(lambda: lines(seen) == expected, 60, f"the handler gets {expected}")
            client.tags({"role": role})
            expected.append(f"member-update two\t{role}")
        eventually(lambda: lines(seen) == expected, 60, f"the handler gets {expected}")
    with Client(str(one.options.rpc)) as client, pytest.raises(AgentError, match="only for members with role=web"):
        client.run_handler("pool", "member-join", b"one")
