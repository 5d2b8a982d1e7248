"""The verdict about the write of a kept release."""

import pytest

from serfmp.client.desired_releases import describe_write
from serfmp.model.value_status import MemberValue, ValueState, ValueStatus


@pytest.mark.parametrize(
    ("state", "is_stored", "problem"),
    [
        (ValueState.STORED, True, ""),
        (ValueState.REPLACED, True, "a concurrent write replaced it on b"),
        (ValueState.UNKNOWN, False, "b did not confirm the write"),
        (
            ValueState.DOWN,
            False,
            "b did not confirm the write; if members are permanently gone, remove them with serfmp force-leave -failed",
        ),
    ],
)
def test_a_write_that_is_not_verified_names_the_members_and_the_cure(state, is_stored, problem):
    status = ValueStatus(1, (MemberValue("a", True, ValueState.STORED), MemberValue("b", is_stored, state)))
    assert describe_write(status, status.missing) == problem
