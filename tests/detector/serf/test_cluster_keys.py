"""The keys of the local node, and changes of the keys of all nodes."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from serfmp.config.keyring import decode_key
from serfmp.detector.effects import KeysChanged, Log, StoreKeys
from serfmp.detector.serf.received_queries import NO_BROADCAST
from serfmp.model.requests import KeysRequest
from serfmp.wire.messages import User
from serfmp.wire.serf_messages import (
    KeyRequest,
    KeyResponse,
    QueryMessage,
    QueryResponse,
    decode_serf,
    encode_serf,
)
from tests.detector.rig import PORT, Rig

OLD, NEW, OTHER = (bytes((number,)) * 32 for number in (1, 2, 3))
ASKER = ("127.0.0.9", PORT)


def text(key: bytes) -> str:
    return base64.b64encode(key).decode()


def asked(rig: Rig, operation: str, key: bytes = b"", id: int = 7) -> KeyResponse | None:
    """Return the response of the node to a key query, or None."""
    name = "_serf_list-keys" if operation == "list" else f"_serf_{operation}-key"
    rig.take()
    rig.serf(
        QueryMessage(id, id, bytes((127, 0, 0, 9)), PORT, "asker", (), 0, 0, 10**10, name, encode_serf(KeyRequest(key)))
    )
    return take_response(rig)


def take_response(rig: Rig) -> KeyResponse | None:
    """Return the new response to the asker."""
    answers = []
    for to, messages in rig.sent():
        for message in messages:
            if to == ASKER and isinstance(message, User):
                response = decode_serf(message.payload)
                if isinstance(response, QueryResponse):
                    answer = decode_serf(response.payload)
                    assert isinstance(answer, KeyResponse)
                    answers.append(answer)
    assert len(answers) <= 1
    return answers[0] if answers else None


def ring(rig: Rig) -> tuple[bytes, ...]:
    return rig.core._serf.ring.keys


# --- keys of the local node -------------------------------------------------------------------------------------------


def test_keys_are_installed_used_and_removed() -> None:
    rig = Rig(keys=(OLD,))
    assert asked(rig, "install", NEW, 1) == KeyResponse(result=True)
    assert ring(rig) == (OLD, NEW)
    assert asked(rig, "install", NEW, 2) == KeyResponse(result=True)
    assert asked(rig, "use", NEW, 3) == KeyResponse(result=True)
    assert asked(rig, "remove", OLD, 4) == KeyResponse(result=True)
    assert asked(rig, "remove", OTHER, 5) == KeyResponse(result=True)
    assert ring(rig) == (NEW,)
    changes = [(OLD, NEW), (NEW, OLD), (NEW,)]
    assert [effect.keys for effect in rig.effects if isinstance(effect, KeysChanged)] == changes
    assert [batch["keys"] for batch in rig.batches if "keys" in batch] == changes


@pytest.mark.parametrize(
    ("operation", "key", "error"),
    [
        ("install", b"short", "key size must be 16, 24 or 32 bytes"),
        ("install", b"", "key size must be 16, 24 or 32 bytes"),
        ("use", NEW, "Requested key is not in the keyring"),
        ("remove", OLD, "Removing the primary key is not allowed"),
    ],
)
def test_a_wrong_change_is_rejected_with_the_text_of_serf(operation: str, key: bytes, error: str) -> None:
    rig = Rig(keys=(OLD,))
    assert asked(rig, operation, key) == KeyResponse(False, error)
    assert ring(rig) == (OLD,)


@pytest.mark.parametrize("operation", ["install", "use", "remove"])
def test_without_encryption_keys_cannot_be_changed(operation: str) -> None:
    rig = Rig()
    answer = asked(rig, operation, NEW)
    assert answer == KeyResponse(False, "No keyring to modify (encryption not enabled)")
    assert asked(rig, "list", id=8) == KeyResponse(False, "Keyring is empty (encryption not enabled)")
    assert ring(rig) == ()


def test_a_change_takes_effect_after_it_is_written_to_the_file() -> None:
    rig = Rig(keys=(OLD,), keyring_file=True)
    assert asked(rig, "install", NEW, 1) is None
    assert asked(rig, "use", NEW, 2) is None
    first, *rest = [effect for effect in rig.effects if isinstance(effect, StoreKeys)]
    assert (first.old, first.keys, rest) == ((OLD,), (OLD, NEW), [])
    assert ring(rig) == (OLD,)
    rig.core.file_stored(first, "no space left on device", rig.now)
    answers = [
        decode_serf(decode_serf(message.payload).payload)  # type: ignore[union-attr]
        for to, messages in rig.sent()
        for message in messages
        if to == ASKER and isinstance(message, User)
    ]
    assert answers == [
        KeyResponse(False, "Failed to write keyring file: no space left on device"),
        # The next change applies to the unchanged keyring.
        KeyResponse(False, "Requested key is not in the keyring"),
    ]
    assert ring(rig) == (OLD,)
    assert not any(isinstance(effect, KeysChanged) for effect in rig.effects)
    assert asked(rig, "install", NEW, 3) is None
    last = [effect for effect in rig.effects if isinstance(effect, StoreKeys)][-1]
    assert last.old == (OLD,)
    rig.core.file_stored(last, "", rig.now)
    assert take_response(rig) == KeyResponse(result=True)
    assert ring(rig) == (OLD, NEW)


def test_a_list_that_is_too_long_is_cut_with_a_message() -> None:
    keys = tuple(bytes((number,)) * 32 for number in range(1, 60))
    rig = Rig(keys=keys)
    answer = asked(rig, "list")
    assert answer is not None
    shown = len(answer.keys)
    assert 10 < shown < 59
    assert answer.keys == tuple(map(text, keys[:shown]))
    assert answer.primary_key == text(keys[0])
    assert answer.result
    assert answer.message == f"truncated key list response, showing first {shown} of 59 keys"
    whole = QueryResponse(7, 7, "own", 0, encode_serf(answer))
    assert len(encode_serf(whole)) <= 1024
    longer = KeyResponse(True, answer.message, tuple(map(text, keys[: shown + 1])), text(keys[0]))
    assert len(encode_serf(QueryResponse(7, 7, "own", 0, encode_serf(longer)))) > 1024


# --- keys of all nodes ------------------------------------------------------------------------------------------------


def rig_of_three() -> Rig:
    rig = Rig(keys=(OLD, NEW))
    rig.alive("a")
    rig.alive("b")
    rig.take()
    return rig


def begin(rig: Rig, operation: str, key: bytes = b"", force: bool = False) -> None:
    rig.core.request(("rpc", 1, 1), KeysRequest(operation, text(key) if key else "", 0, force), rig.now)


def outcome(rig: Rig) -> tuple[Any, str]:
    rig.pass_time(0.0)
    [answer] = rig.answers()
    return answer.value, answer.error


def test_a_key_query_ends_when_all_nodes_have_responded() -> None:
    rig = rig_of_three()
    begin(rig, "list")
    for node, primary in (("a", OLD), ("b", OLD)):
        assert rig.answers() == []
        rig.answer_query(node, encode_serf(KeyResponse(True, "", (text(OLD),), text(primary))))
    value, error = outcome(rig)
    assert error == ""
    assert value == {
        "messages": {},
        "nodes": 3,
        "responses": 3,
        "errors": 0,
        "keys": {text(OLD): 3, text(NEW): 1},
        "unstored": ("own",),
    }


def test_silent_nodes_are_named_after_the_timeout() -> None:
    rig = rig_of_three()
    begin(rig, "install", OTHER)
    rig.answer_query("a", encode_serf(KeyResponse(result=True)))
    rig.answer_query("a", encode_serf(KeyResponse(result=True)))
    rig.pass_time(30.0)
    value, error = outcome(rig)
    assert error == "2/3 nodes reported success"
    assert (value["nodes"], value["responses"], value["errors"]) == (3, 2, 0)
    logs = [effect.text for effect in rig.effects if isinstance(effect, Log)]
    assert "No response to the key query from: b" in logs


@pytest.mark.parametrize("payload", [b"", b"\x08\xc1", b"\x07junk"])
def test_an_invalid_response_counts_as_a_failure(payload: bytes) -> None:
    rig = rig_of_three()
    begin(rig, "install", OTHER)
    rig.answer_query("a", payload)
    rig.answer_query("b", encode_serf(KeyResponse(False, "disk full")))
    value, error = outcome(rig)
    assert error == "2/3 nodes reported failure"
    assert value["messages"]["b"] == "disk full"
    assert "key query response" in value["messages"]["a"]


def test_a_key_that_a_node_still_uses_is_not_removed() -> None:
    rig = rig_of_three()
    begin(rig, "remove", NEW)
    for node, primary in (("a", OLD), ("b", NEW)):
        rig.answer_query(node, encode_serf(KeyResponse(True, "", (text(OLD), text(NEW)), text(primary))))
    value, error = outcome(rig)
    assert error == "the key was not removed, because it may still be in use on b; check there, or force the removal"
    assert value["messages"] == {"b": "is still using it"}
    assert ring(rig) == (OLD, NEW)


def test_a_key_is_not_removed_while_a_living_node_is_silent_unless_forced() -> None:
    rig = rig_of_three()
    begin(rig, "remove", NEW)
    rig.answer_query("a", encode_serf(KeyResponse(True, "", (text(OLD),), text(OLD))))
    rig.pass_time(30.0)
    value, error = outcome(rig)
    assert error == "the key was not removed, because it may still be in use on b; check there, or force the removal"
    assert value["messages"] == {"b": "did not answer"}
    assert ring(rig) == (OLD, NEW)
    begin(rig, "remove", NEW, force=True)
    assert ring(rig) == (OLD,)


def listing(*keys: bytes) -> KeyResponse:
    return KeyResponse(True, "", tuple(map(text, keys)), text(keys[0]))


def answer_all(rig: Rig, **responses: KeyResponse | bytes | None) -> None:
    """Answer the latest query for each node, and wait until it ends. A node with None is silent."""
    for node, response in responses.items():
        if response is not None:
            rig.answer_query(node, response if isinstance(response, bytes) else encode_serf(response))
    rig.pass_time(30.0 if None in responses.values() else 0.0)


@pytest.mark.parametrize("spelling", [f"{text(NEW)}\n", f"{text(NEW)[:20]}\r\n{text(NEW)[20:]}", f"{text(NEW)[:-2]}J="])
def test_no_spelling_of_a_key_bypasses_the_check_before_its_removal(spelling) -> None:
    assert decode_key(spelling) == NEW
    rig = rig_of_three()
    rig.core.request(("rpc", 1, 1), KeysRequest("remove", spelling, 0), rig.now)
    answer_all(rig, a=listing(OLD, NEW), b=listing(NEW, OLD))
    assert outcome(rig)[0]["messages"] == {"b": "is still using it"}
    assert ring(rig) == (OLD, NEW)


@pytest.mark.parametrize(
    "partial",
    [
        KeyResponse(False, "broken"),
        KeyResponse(False),
        KeyResponse(True),
        KeyResponse(True, "truncated key list response, showing first 0 of 2 keys"),
        KeyResponse(True, "truncated key list response, showing first 0 of 2 keys", (), text(NEW)),
        KeyResponse(True, "", (text(NEW), text(OLD))),
        b"junk",
    ],
)
def test_no_partial_listing_bypasses_the_check_before_a_removal(partial) -> None:
    rig = rig_of_three()
    begin(rig, "remove", NEW)
    answer_all(rig, a=listing(OLD, NEW), b=partial)
    value, error = outcome(rig)
    assert "may still be in use on b;" in error
    assert value["messages"]["b"]
    assert ring(rig) == (OLD, NEW)


@pytest.mark.parametrize("other", [listing(OLD, NEW), KeyResponse(False, "broken"), None])
def test_a_key_that_a_node_lacks_does_not_become_primary_unless_forced(other) -> None:
    rig = rig_of_three()
    begin(rig, "use", NEW)
    answer_all(rig, a=other, b=listing(OLD))
    value, error = outcome(rig)
    assert error == "the primary key was not changed, because the key is not installed on b; install it first"
    assert value["messages"]["b"] == "Requested key is not in the keyring"
    assert value["errors"]
    assert ring(rig) == (OLD, NEW)
    begin(rig, "use", NEW, force=True)
    assert ring(rig) == (NEW, OLD)


@pytest.mark.parametrize(
    "unclear", [None, KeyResponse(False, "broken"), KeyResponse(True, "truncated", (text(OLD),), text(OLD))]
)
def test_a_node_that_does_not_say_that_it_lacks_a_key_does_not_block_its_use(unclear) -> None:
    rig = rig_of_three()
    begin(rig, "use", NEW)
    answer_all(rig, a=listing(OLD, NEW), b=unclear)
    assert ring(rig) == (NEW, OLD)


def test_a_node_that_fails_during_the_check_still_counts_as_missed() -> None:
    """After a success, a script would remove the old key, and lock that node out."""
    rig = rig_of_three()
    begin(rig, "use", NEW)
    rig.answer_query("a", encode_serf(listing(OLD, NEW)))
    rig.dead("b", sender="a")
    while ring(rig) == (OLD, NEW) and rig.now < 200:
        rig.pass_time(0.1)
    answer_all(rig, a=KeyResponse(True))
    assert outcome(rig)[1] == "2/3 nodes reported success"


def test_a_keyring_that_no_listing_can_hold_is_not_listed_before_a_key_is_used() -> None:
    rig = rig_of_three()
    for number in range(15):
        begin(rig, "install", bytes([200 + number]) * 32)
        answer_all(rig, a=KeyResponse(True), b=KeyResponse(True))
    begin(rig, "use", NEW)
    assert ring(rig)[0] == NEW


@pytest.mark.parametrize(("operation", "key"), [("use", OTHER), ("remove", OLD)])
def test_a_change_that_all_nodes_reject_fails_with_the_text_of_serf(operation, key) -> None:
    rig = rig_of_three()
    begin(rig, operation, key)
    answer_all(rig, a=listing(OLD, NEW), b=listing(OLD))
    answer_all(rig, a=KeyResponse(False, "no"), b=KeyResponse(False, "no"))
    assert outcome(rig)[1] == "3/3 nodes reported failure"


def test_an_unused_key_is_removed_from_all_nodes() -> None:
    rig = rig_of_three()
    begin(rig, "remove", NEW)
    for node in ("a", "b"):
        rig.answer_query(node, encode_serf(KeyResponse(True, "", (text(OLD), text(NEW)), text(OLD))))
    rig.pass_time(0.0)
    for node in ("a", "b"):
        rig.answer_query(node, encode_serf(KeyResponse(result=True)))
    value, error = outcome(rig)
    assert (value["responses"], error) == (3, "")
    assert ring(rig) == (OLD,)


def test_changes_wait_for_each_other() -> None:
    rig = rig_of_three()
    begin(rig, "install", OTHER)
    rig.core.request(("rpc", 1, 2), KeysRequest("use", text(OTHER), 0, True), rig.now)
    assert ring(rig) == (OLD, NEW, OTHER)
    for node in ("a", "b"):
        rig.answer_query(node, encode_serf(KeyResponse(result=True)))
    rig.pass_time(0.0)
    assert [answer.request for answer in rig.answers()] == [("rpc", 1, 1)]
    assert ring(rig) == (OTHER, OLD, NEW)


@pytest.mark.parametrize(
    ("operation", "before", "after"),
    [("install", [OLD], [OLD, NEW]), ("use", [OLD, NEW], [NEW, OLD]), ("remove", [OLD, NEW], [OLD])],
)
def test_a_silent_node_never_gets_a_change_as_a_new_query_and_its_keys_count_as_its_response(operation, before, after):
    def take_queries():
        sent = [decode_serf(one.payload) for _, messages in rig.sent() for one in messages if isinstance(one, User)]
        return [query for query in sent if isinstance(query, QueryMessage)]

    rig = rig_of_three()
    begin(rig, operation, NEW, force=True)
    rig.answer_query("a", encode_serf(KeyResponse(result=True)))
    changes = set()
    for keys in (before, after):
        assert rig.answers() == []
        rig.take()
        rig.pass_time(0.55)
        queries = take_queries()
        changes |= {(query.ltime, query.id) for query in queries if query.name == f"_serf_{operation}-key"}
        (listing,) = (query for query in queries if query.name == "_serf_list-keys")
        assert listing.flags & NO_BROADCAST
        listed = KeyResponse(True, "", tuple(map(text, keys)))
        rig.serf(QueryResponse(listing.ltime, listing.id, "b", 0, encode_serf(listed)))
        rig.pass_time(0.0)
    assert len(changes) == 1
    value, error = outcome(rig)
    assert (value["responses"], error) == (3, "")
