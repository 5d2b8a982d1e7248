from __future__ import annotations

import contextlib
import tracemalloc

import msgpack
import pytest

from serfmp.wire.errors import WireError
from serfmp.wire.msgpack_raw import MAX_STRING
from serfmp.wire.serf_state import (
    MAX_EVENTS,
    MAX_MEMBERS,
    MAX_SLOTS,
    EventSlot,
    KnownEvents,
    PushPullState,
    encode_push_pull_state,
)
from tests.wire import vectors


def state(**fields: object) -> bytes:
    packed: bytes = msgpack.packb(fields, use_bin_type=False)
    return b"\x02" + packed


def test_empty_slots_are_dropped_and_others_keep_their_order() -> None:
    slot = {"Events": [{"Name": "deploy", "Payload": None}], "LTime": 9}
    decoded = vectors.decode_push_pull_state(state(Events=[None, slot, None, {"Events": None, "LTime": 3}], LTime=4))
    assert decoded == PushPullState(4, events=(EventSlot(9, (("deploy", b""),)), EventSlot(3, ())))


def test_nil_is_an_empty_state() -> None:
    assert vectors.decode_push_pull_state(b"\x02\xc0") == PushPullState(0)


@pytest.mark.parametrize("clock", [513, 2**64 - 1])
@pytest.mark.parametrize("lacks_events", [None, False, True])
def test_hashes_of_events_keep_their_lamport_times(clock: int, lacks_events: bool | None) -> None:
    known = KnownEvents(3, clock, ((clock - 512, 0), (clock, 2**32 - 1)))
    sent = PushPullState(1, event_ltime=clock, known_events=known, lacks_events=lacks_events)
    assert vectors.decode_push_pull_state(encode_push_pull_state(sent)) == sent


@pytest.mark.parametrize("known", [{"Hashes": bytes(7)}, {"Hashes": bytes(6 * 20_000)}, {"Wanted": -1}, "text"])
def test_malformed_hashes_of_events_are_rejected(known: object) -> None:
    with pytest.raises(WireError):
        vectors.decode_push_pull_state(state(KnownEvents=known))


def test_a_state_can_have_ten_thousand_members() -> None:
    members = tuple(f"node-{number}" for number in range(10_000))
    full = PushPullState(1, {name: number for number, name in enumerate(members)}, members)
    assert vectors.decode_push_pull_state(encode_push_pull_state(full)) == full


@pytest.mark.parametrize(
    "fields",
    [
        {"LeftMembers": [None] * (MAX_MEMBERS + 1)},
        {"Events": [None] * (MAX_SLOTS + 1)},
        {"Events": [{"Events": [{}] * 1000, "LTime": time} for time in range(MAX_EVENTS // 1000 + 1)]},
    ],
)
def test_lists_above_their_limits_are_rejected(fields: dict[str, object]) -> None:
    with pytest.raises(WireError, match=r"the maximum is|more than"):
        vectors.decode_push_pull_state(state(**fields))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x03\x80",
        b"\x02",
        b"\x02\x81\xa6Events\x05",
        b"\x02\x81\xa6Events\x91\x05",
        b"\x02\x81\xabLeftMembers\x91\x05",
        b"\x02\x81\xacStatusLTimes\x81\xa1a\xff",
        b"\x02\x81\xabLeftMembers\xdd\xff\xff\xff\xff",
    ],
)
def test_an_invalid_state_is_rejected(data: bytes) -> None:
    with pytest.raises(WireError):
        vectors.decode_push_pull_state(data)


def test_lengths_in_the_data_reserve_no_memory() -> None:
    data = b"\x02\x81\xabLeftMembers" + b"\xdd\x00\x01\xff\xff" * 900 + bytes(1 << 18)
    tracemalloc.start()
    try:
        with pytest.raises(WireError):
            vectors.decode_push_pull_state(data)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("place", ["unknown", "LTime", "LeftMembers", "StatusLTimes", "Events", "slot", "event"])
@pytest.mark.parametrize(
    "junk", [[[[[]] * 1000] * 20] * 16, [[bytes(1000)] * 5000], bytes(5 << 20)], ids=["lists", "strings", "long string"]
)
def test_large_values_in_unexpected_places_take_no_memory(place: str, junk: object) -> None:
    fields: dict[str, dict[str, object]] = {
        "LeftMembers": {"LeftMembers": junk},
        "StatusLTimes": {"StatusLTimes": {"web": junk}},
        "slot": {"Events": [{"LTime": 1, "more": junk}]},
        "event": {"Events": [{"LTime": 1, "Events": [{"Name": "deploy", "more": junk}]}]},
    }
    data = state(**fields.get(place, {place: junk}))
    tracemalloc.start()
    try:
        with contextlib.suppress(WireError):
            vectors.decode_push_pull_state(data)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


def test_the_error_for_a_long_string_names_the_limit() -> None:
    assert vectors.decode_push_pull_state(state(unknown=bytes(MAX_STRING), LTime=4)) == PushPullState(4)
    with pytest.raises(WireError, match=f"a string is longer than {MAX_STRING} bytes"):
        vectors.decode_push_pull_state(state(unknown=bytes(MAX_STRING + 1)))
