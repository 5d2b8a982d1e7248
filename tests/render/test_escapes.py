"""No text from the network can end the place that a filter is made for."""

from __future__ import annotations

import json
import re
import shlex

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from serfmp.errors import UserError
from serfmp.render.escapes import TESTS, haproxy_name, host_port, is_port, shell, to_json, to_yaml, zone_label
from serfmp.render.filters import Node, TextMap, labeled

names = st.text(st.characters(codec="utf-8"), max_size=80) | st.sampled_from(
    ["a\nserver evil 10.0.0.9:1", "A", "a.b", "a-b", ""]
)


@given(names)
def test_haproxy_names_hold_allowed_characters_only(name: str) -> None:
    assert re.fullmatch(r"[A-Za-z0-9_.:-]+", haproxy_name(name))


@given(names)
def test_zone_labels_are_valid_in_the_dns(name: str) -> None:
    assert re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", zone_label(name))


@given(names, names)
def test_different_names_stay_different(one: str, other: str) -> None:
    if one != other:
        assert haproxy_name(one) != haproxy_name(other)
    if one.lower() != other.lower():
        assert zone_label(one) != zone_label(other)


def test_valid_names_are_not_changed() -> None:
    assert haproxy_name("web-1.example.org") == "web-1.example.org"
    assert zone_label("Web-1") == "web-1"


@given(st.text(st.characters(exclude_characters="\0", codec="utf-8")))
def test_a_shell_reads_the_text_as_one_word(text: str) -> None:
    assert shlex.split(shell(text)) == [text]


@given(names)
def test_json_and_yaml_readers_return_the_text(text: str) -> None:
    assert json.loads(to_json(text)) == text
    assert yaml.safe_load(to_yaml(text)) == text
    assert "\n" not in to_json(text) + to_yaml(text)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (80, True),
        ("8080", True),
        ("0", False),
        ("65536", False),
        ("²", False),
        ("80\n", False),
        (None, False),
        (True, False),
    ],
)
def test_ports_are_numbers_from_1_to_65535(value: object, expected: bool) -> None:
    assert is_port(value) is expected


def test_ipv6_addresses_get_brackets() -> None:
    assert host_port("::1", "80") == "[::1]:80"
    assert host_port("127.0.0.1", 80) == "127.0.0.1:80"
    with pytest.raises(UserError, match="'80 backup' is not a port number"):
        host_port("127.0.0.1", "80 backup")


near_misses = st.builds(
    "{}{}{}".format,
    st.sampled_from(["", " ", "\n"]),
    st.sampled_from(["::1", "fe80::1%", "::1%eth0", "10.0.0.1", "10.0.0.1%", "80", "::ffff:1.2.3.4"]),
    st.text(max_size=4) | st.sampled_from(["\n", "x\nadded", " #", "]"]),
)


@given(near_misses)
def test_a_value_that_passes_a_test_is_one_plain_word(text: str) -> None:
    if any(passes(text) for passes in TESTS.values()):
        assert re.fullmatch(r"[0-9A-Fa-f:.]+", text)


@given(near_misses, near_misses | st.just("080"))
def test_an_address_with_its_port_is_one_word_or_an_error(address: str, port: str) -> None:
    try:
        word = host_port(address, port)
    except UserError:
        return
    assert re.fullmatch(r"([0-9.]+|\[[0-9A-Fa-f:.]+(%[\w.-]+)?\]):[1-9][0-9]*", word, re.ASCII)


@pytest.mark.parametrize(("kind", "escape"), [("haproxy_name", haproxy_name), ("zone_label", zone_label)])
@given(st.lists(names, max_size=5))
def test_labels_differ_though_nodes_choose_the_labels_of_others_as_their_names(kind, escape, chosen) -> None:
    everyone = sorted({*chosen, *map(escape, chosen), *map(str.upper, chosen), "ns", "web1", "Web1"})
    pairs = labeled([Node(name, "::1", 1, "alive", TextMap()) for name in everyone], kind, taken=["ns"])
    labels = {node.name: label for label, node in pairs}
    assert len({*labels.values(), "ns"}) == len(everyone) + 1
    assert all(escape(label) == label for label in labels.values())
    assert labels["web1"] == "web1"
