"""The words for groups of nodes."""

from serfmp.rollout.texts import NAMES_SHOWN, grouped, names


def test_names_are_sorted_and_those_beyond_the_limit_are_counted():
    nodes = [f"n{number:02}" for number in range(NAMES_SHOWN + 5)]
    assert names(reversed(nodes[:NAMES_SHOWN])) == ", ".join(nodes[:NAMES_SHOWN])
    assert names(nodes).endswith(" and 5 more")


def test_nodes_with_the_same_problem_share_a_sentence():
    assert grouped({"c": "is silent", "b": "is full", "a": "is silent"}) == ["b is full", "each of a, c is silent"]
