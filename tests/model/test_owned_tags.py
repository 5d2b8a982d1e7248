"""The tag of orchestration, and the keys of drains."""

import re

import pytest

from serfmp.model.owned_tags import ORCHESTRATION_FILTER, Drain, has_orchestration


@pytest.mark.parametrize("value", ["1", "", "0", "11", "yes"])
def test_the_filter_of_queries_chooses_the_members_with_orchestration(value):
    is_chosen = re.search(ORCHESTRATION_FILTER["serfmp"], value) is not None
    assert has_orchestration({"serfmp": value}) == is_chosen == (value == "1")


def test_each_owner_and_service_has_its_own_key_and_that_of_a_whole_node_is_the_owner():
    keys = [Drain(owner, "", 0.0, service).key for owner in ("", "web") for service in ("", "web")]
    assert (len(set(keys)), keys[0], keys[2]) == (4, "", "web")
