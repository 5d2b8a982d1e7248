"""When the results of a join show that a node has joined."""

from types import SimpleNamespace

from serfmp.detector.serf.seeds import ERROR_LIMIT, Seeds
from tests.detector.rig import Rig


def start(*addresses):
    core = Rig(seeds=addresses).core
    return Seeds(core._context, core._serf), core._serf


def attempt(address, host, error=""):
    return SimpleNamespace(address=address, endpoint=(host, 7946), error=error)


def test_a_lone_node_has_joined_once_every_seed_has_answered():
    seeds, serf = start("one", "two:7946")
    seeds.note_join([attempt("one:7946", "127.0.0.2"), attempt("two", "127.0.0.3", "refused")])
    assert (serf.has_joined, seeds.error) == (False, "refused")
    seeds.note_join([attempt("two", "127.0.0.3")])
    assert (serf.has_joined, seeds.error) == (True, "")


def test_a_join_of_another_address_says_nothing_about_the_seeds():
    seeds, serf = start("one")
    seeds.note_join([attempt("other", "127.0.0.2")])
    assert (serf.has_joined, seeds.all_endpoints()) == (False, set())


def test_localhost_has_answered_although_its_ipv6_address_has_not():
    seeds, serf = start("localhost")
    seeds.note_join([attempt("localhost", "::1", "refused"), attempt("localhost", "127.0.0.1")])
    assert serf.has_joined


def test_the_error_is_short_and_has_no_control_characters():
    seeds, _ = start("one")
    seeds.note_join([attempt("one", "127.0.0.2", "\n" * 1000)])
    assert (len(seeds.error), seeds.error.isprintable()) == (ERROR_LIMIT, True)
