"""The pause that doubles."""

from serfmp.backoff import doubled


def test_a_pause_doubles_up_to_its_limit():
    assert doubled(1.5, 10.0) == 3.0
    assert [doubled(1.5, 10.0, times=times) for times in range(5)] == [1.5, 3.0, 6.0, 10.0, 10.0]


def test_any_number_of_failures_gives_the_limit():
    assert doubled(1e-9, 86400.0, times=10**6) == 86400.0
