"""Numbers with their nouns, and shortened lists."""

from serfmp.text.plurals import and_more, first_few


def test_a_list_is_shortened_only_beyond_its_limit():
    assert [first_few(list("abcd")[:length], 2) for length in range(5)] == [
        *("", "a", "a, b"),
        *("a, b and 1 more", "a, b and 2 more"),
    ]


def test_the_separator_appears_only_if_items_are_omitted():
    assert [and_more(omitted, "; ") for omitted in (0, 3)] == ["", "; and 3 more"]
