"""No name of a release is gone, and each call that worked then still does: see docs/reference/compatibility.md."""

import json
import re

import pytest

from serfmp.client.base_client import BaseClient, Method
from tests.harness.public_names import RECORD, ROOT, find_names


def accepts_all_calls(old, new):
    def names(words):
        return [word.rstrip("=") for word in words.replace("*", "").split()]

    def required(words):
        return {word for word in words.split() if word != "*" and not word.endswith("=")}

    old_positions, new_positions = (names(words.partition("*")[0]) for words in (old, new))
    keeps_positions = new_positions[: len(old_positions)] == old_positions
    return keeps_positions and set(names(old)) <= set(names(new)) and required(new) <= required(old)


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        ("node limit= * force=", True),
        ("node= limit= more= force= * other=", True),
        ("name limit= * force=", False),
        ("node more= limit= * force=", False),
        ("node * limit= force=", False),
        ("node limit * force=", False),
        ("node limit=", False),
        ("node limit= * force= other", False),
    ],
)
def test_only_optional_additions_are_compatible(new, is_compatible):
    assert accepts_all_calls("node limit= * force=", new) is is_compatible


def test_released_names_and_parameters_stay():
    released, present = json.loads(RECORD.read_text()), find_names()
    assert sorted(released.keys() - present.keys()) == []
    changed = {
        name: (old, present[name]) for name, old in released.items() if not accepts_all_calls(old, present[name])
    }
    assert changed == {}


def test_the_reference_names_each_request_of_the_client():
    page = (ROOT / "docs/reference/client.md").read_text()
    methods = [name for name, value in vars(BaseClient).items() if isinstance(value, Method)]
    assert [name for name in methods if not re.search(rf"[`.]{name}[(`]", page)] == []
