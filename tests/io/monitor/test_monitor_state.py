"""The past messages that a monitor gets in a snapshot."""

from __future__ import annotations

from serfmp.io.monitor.monitor_state import HISTORY_BYTES, HISTORY_LENGTH, MessageHistory
from serfmp.process.frames import Message


def test_the_last_messages_are_kept_unchanged() -> None:
    history = MessageHistory()
    for number in range(HISTORY_LENGTH + 3):
        history.add(Message("user.a", 1.5, number, {"name": "a\udcff", "payload": b"\xff"}))
    kept = history.messages()
    assert [message["ltime"] for message in kept] == list(range(3, HISTORY_LENGTH + 3))
    assert kept[0] == {"topic": "user.a", "time": 1.5, "ltime": 3, "body": {"name": "a\udcff", "payload": b"\xff"}}


def test_fewer_long_messages_are_kept_but_always_the_last_one() -> None:
    history = MessageHistory()
    for number in range(20):
        history.add(Message("member.join", 1.5, number, {"members": ["m" * (HISTORY_BYTES // 10)]}))
    assert [message["ltime"] for message in history.messages()] == list(range(11, 20))
    history.add(Message("member.join", 1.5, 20, {"members": ["m" * (2 * HISTORY_BYTES)]}))
    assert [message["ltime"] for message in history.messages()] == [20]
