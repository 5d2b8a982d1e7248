"""Short names of long texts."""

from serfmp.text.digests import short_digest


def test_a_digest_begins_with_the_standard_crc_because_stored_files_contain_it():
    assert short_digest(b"123456789").startswith("cbf43926")


def test_similar_texts_have_different_digests_of_one_length():
    digests = {short_digest(b"handler %d" % number) for number in range(5000)}
    assert (len(digests), set(map(len, digests))) == (5000, {12})
