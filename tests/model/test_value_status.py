"""The verdict about a write."""

import pytest

from serfmp.model.value_status import MemberValue, ValueState, ValueStatus


@pytest.mark.parametrize(
    ("states", "doubt", "has_majority", "missing"),
    [
        ("applied applied down", "", True, ""),
        ("applied applied lacking", "", True, "c"),
        ("applied applied down down", "", False, "cd"),
        ("applied applied down", "it has not joined", False, "c"),
    ],
)
def test_failed_members_are_missing_only_without_a_majority(states, doubt, has_majority, missing):
    members = [
        MemberValue(node, state == "applied", ValueState(state))
        for node, state in zip("abcd", states.split(), strict=False)
    ]
    status = ValueStatus(1, tuple(members), doubt)
    assert (status.has_majority, "".join(status.missing)) == (has_majority, missing)


def test_a_write_is_applied_only_where_no_handler_owes_a_run():
    assert {state for state in ValueState if MemberValue("a", True, state).is_applied} == {"applied", "stored"}


def test_the_state_of_a_later_release_is_unknown():
    assert [ValueState.read(text) for text in ("failed", "novel")] == [ValueState.FAILED, ValueState.UNKNOWN]
