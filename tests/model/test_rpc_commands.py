"""The maps of the RPC protocol."""

from serfmp.model.rpc_commands import COMMANDS, member_map
from tests.model.samples import member


def test_the_versions_of_a_member_are_under_the_keys_of_serf():
    written = member_map(member("a"))
    gossip = [written[f"Protocol{part}"] for part in ("Min", "Max", "Cur")]
    serf = [written[f"Delegate{part}"] for part in ("Min", "Max", "Cur")]
    assert (*gossip, *serf) == member("a").versions


def test_a_member_has_its_own_status_unless_another_is_given():
    assert [member_map(member("a"), status)["Status"] for status in ("", "kept")] == ["alive", "kept"]


def test_only_the_commands_of_serf_are_no_extensions():
    assert {name for name, command in COMMANDS.items() if not command.is_extension} == {
        *("handshake", "auth", "event", "force-leave", "join", "members", "members-filtered", "tags", "stream"),
        *("monitor", "stop", "leave", "query", "respond", "stats", "get-coordinate"),
        *("install-key", "use-key", "remove-key", "list-keys"),
    }
