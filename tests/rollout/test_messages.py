"""Plans and messages of rollouts, also damaged ones and those of later versions."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.errors import RemoteError
from serfmp.rollout.messages import (
    DETAIL_LIMIT,
    ClaimRun,
    EndRun,
    ShowRun,
    decode,
    decode_request,
    describe_end,
    encode,
    pack_plan,
    unpack_plan,
)
from tests.rollout.world import make_world, plan_for


@pytest.mark.parametrize("rollout", ["../../x", "0123abcd\n", "0123ABCD", ""])
def test_an_id_that_is_no_plain_file_name_is_invalid(rollout):
    with pytest.raises(RemoteError):
        decode_request(encode(EndRun(rollout)))


def test_further_fields_of_a_later_version_are_ignored():
    data = encode(ShowRun("0123abcd"))
    assert decode_request(bytes([data[0] + 1]) + data[1:] + b"\x07") == ShowRun("0123abcd")


@given(st.data())
def test_a_damaged_message_is_read_or_raises_the_remote_error(data):
    plan = plan_for(make_world(["a"]), 0)
    value = data.draw(st.sampled_from([ClaimRun("0123abcd", 0, 1, b"x"), ShowRun("0123abcd", withdraw=True)]))
    for read, content in ((decode_request, encode(value)), (unpack_plan, pack_plan(plan)), (None, encode(plan))):
        at = data.draw(st.integers(0, len(content)))
        damaged = content[:at] + data.draw(st.binary(max_size=4)) + content[at + data.draw(st.integers(0, 3)) :]
        with suppress(RemoteError):
            read(damaged) if read else decode(damaged, type(plan))


@given(st.text(), st.binary())
def test_the_detail_of_any_end_fits_its_limit(reason, output):
    assert len(describe_end(reason * 9, output * 9).encode()) <= DETAIL_LIMIT
