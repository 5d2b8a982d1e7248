"""Text from the network is printed without characters that a terminal obeys, and without forged lines."""

from __future__ import annotations

import json
import re
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.text.escaping import ESCAPES_LIMIT, json_text, log_text, visible, visible_lines

HIDDEN: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")

any_text: Final = st.text(st.characters(exclude_categories=())) | st.binary().map(
    lambda data: data.decode(errors="surrogateescape")
)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("web-1.example", "web-1.example"),
        ("é 名前 \N{NO-BREAK SPACE}😀 שלום \\n", "é 名前 \N{NO-BREAK SPACE}😀 שלום \\n"),
        ("a\tb\r\n", "a\\tb\\r\\n"),
        ("\x00\x1b[2J\x7f", "\\x00\\x1b[2J\\x7f"),
        ("\x9b2J", "\\u009b2J"),
        ("\u2028\u202e\u2066", "\\u2028\\u202e\\u2066"),
        (b"caf\xe9".decode(errors="surrogateescape"), "caf\\xe9"),
    ],
)
def test_hidden_characters_are_escaped_and_others_stay(text: str, shown: str) -> None:
    assert visible(text) == shown


@given(any_text)
def test_no_text_keeps_a_hidden_character(text: str) -> None:
    assert not HIDDEN.search(visible(text))
    assert not HIDDEN.search(re.sub("[\t\n]", "", visible_lines(text)))
    assert not HIDDEN.search(json_text(text).replace("\x7f", ""))


@pytest.mark.parametrize(
    ("text", "record"),
    [
        ("done\n", "done"),
        ("out\nerr\n\n", "out\n\t| err"),
        ("a\n    2001/01/01 [INFO]", "a\n\t|     2001/01/01 [INFO]"),
        ("1 error occurred:\n\t* refused\n\n", "1 error occurred:\n\t* refused"),
        ("a\r\nb\x1b", "a\\r\n\t| b\\x1b"),
    ],
)
def test_further_lines_of_a_log_record_are_marked(text: str, record: str) -> None:
    assert log_text(text) == record


@given(any_text)
def test_a_log_record_is_escaped_and_marked_only_once(text: str) -> None:
    record = log_text(text)
    assert all(line.startswith(("\t| ", "\t* ")) for line in record.split("\n")[1:])
    assert log_text(record) == record


@given(any_text)
def test_json_keeps_every_valid_text(text: str) -> None:
    assert json.loads(json_text({"a": text})) == {"a": re.sub("[\ud800-\udfff]", "\ufffd", text)}


def test_binary_text_becomes_one_line_of_ascii() -> None:
    assert log_text("é\n" + "\x1b" * ESCAPES_LIMIT) == "\\xe9\\n" + "\\x1b" * ESCAPES_LIMIT
