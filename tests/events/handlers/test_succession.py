"""Which handler continues another's queue."""

import pytest

from serfmp.config.handlers import parse_handlers
from serfmp.events.handlers.succession import find_predecessors


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (["user:a=./a", "user:b=./b"], ["user:b=./b", "user:a=./a"], [1, 0]),
        (["user:a=./a"], ["user:a=./edited"], [0]),
        (["user:a=./a"], ["user:a,user:b=./a"], [0]),
        (["user:a=./a"], [{"name": "named", "on": ["user:a"], "run": "./a"}], [0]),
        (["user:a=./a"], ["user:b=./b"], [None]),
        (["user:a=./a", "user:a=./b"], ["user:a=./b"], [1]),
        (["user:a=./a"], ["user:a=./b", "user:a=./c"], [None, None]),
        (["user:a=./a", "user:a=./b"], ["user:a=./c"], [None]),
        # Titles hide arguments, so only the filters distinguish these.
        (["user:a=./sync -a", "user:b=./sync -b"], ["user:b=./sync -bv", "user:a=./sync -av"], [1, 0]),
    ],
)
def test_a_successor_is_the_only_new_handler_that_looks_alike(before, after, expected):
    old, new = parse_handlers(before), parse_handlers(after)
    found = find_predecessors(old, new)
    assert [found.get(spec.identity) for spec in new] == [None if at is None else old[at].identity for at in expected]
