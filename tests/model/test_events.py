"""Events as they travel between processes."""

import msgspec
import pytest

from serfmp.model.events import Event, EventKind, MembersChanged, QueryReceived, UserEventReceived, ValueChanged
from serfmp.model.values import ValueEntry
from tests.model.samples import member


@pytest.mark.parametrize(
    ("event", "label"),
    [
        (MembersChanged(1, EventKind.MEMBER_FAILED, (member("a"),)), "member-failed"),
        (UserEventReceived(2, 5, "deploy", b"\xff", coalesce=True), "user"),
        (QueryReceived(3, 5, 9, "load", b"", "a", 1.5), "query"),
    ],
)
def test_an_event_arrives_as_its_own_class_with_the_label_of_serf(event, label):
    arrived = msgspec.msgpack.decode(msgspec.msgpack.encode(event), type=Event)
    assert (arrived, arrived.kind.label) == (event, label)


@pytest.mark.parametrize(("value", "payload"), [(b"1", b"1"), (None, b"")])
def test_a_change_of_a_value_has_its_key_as_name_and_no_payload_if_it_is_a_delete(value, payload):
    change = ValueChanged(ValueEntry("key", 1, "a", value))
    assert (change.name, change.payload) == ("key", payload)
