"""Addresses as operators write them."""

import pytest

from serfmp.errors import UserError
from serfmp.text.addresses import MissingPortError, for_lookup, port_number, split_host_port, unix_path


@pytest.mark.parametrize(
    ("text", "parts"),
    [("a.example:80", ("a.example", "80")), ("[::1]:http", ("::1", "http")), (":80", ("", "80")), ("a:", ("a", ""))],
)
def test_host_and_port_are_split_at_the_colon_outside_brackets(text, parts):
    assert split_host_port(text) == parts


@pytest.mark.parametrize(
    ("text", "error", "takes_default_port"),
    [
        ("a", "missing port", True),
        ("[::1]", "missing port", True),
        ("[::1]80", "missing port", False),
        ("[::1:80", "missing ']'", False),
        ("::1", "too many colons", False),
        ("[::1]:1:2", "too many colons", False),
        ("a]:80", "unexpected ']'", False),
    ],
)
def test_only_a_missing_port_can_be_repaired_by_the_caller(text, error, takes_default_port):
    with pytest.raises(UserError, match=error) as caught:
        split_host_port(text)
    assert isinstance(caught.value, MissingPortError) == takes_default_port


def test_a_port_is_a_number_up_to_65535():
    assert [port_number(text) for text in ("", "0", "+80", "65535")] == [0, 0, 80, 65535]


@pytest.mark.parametrize("text", ["65536", "-1", "no-such-service", "８０", "-+80", "8\0", "\udcff", "9" * 5000])
def test_any_other_port_is_an_error_of_the_user(text):
    with pytest.raises(UserError, match="port"):
        port_number(text)


def test_only_a_valid_ascii_name_is_looked_up_as_bytes():
    assert for_lookup("a.example.") == b"a.example."
    for host in ("ü.example", "a..example", "a" * 64):
        assert for_lookup(host) == host


def test_a_unix_socket_has_an_absolute_path():
    assert (unix_path("unix:///run/a"), unix_path("127.0.0.1:80")) == ("/run/a", None)
    for address in ("unix://run/a", "unix:/run/a", "unix:///a\0"):
        with pytest.raises(UserError, match="absolute path"):
            unix_path(address)
