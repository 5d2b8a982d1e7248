"""A link delays, drops and paces packets as its properties say."""

import random

import pytest

from tests.harness.link_model import Direction, Link


def direction(**properties):
    return Direction(Link(**properties), random.Random(1))


def test_a_packet_takes_half_the_round_trip():
    assert direction(round_trip_ms=600).send(1500, now=10) == pytest.approx(10.3)
    assert direction().send(1500, now=10) == 10


def test_jitter_fills_its_range_and_stays_within_it():
    way = direction(round_trip_ms=200, jitter_ms=40)
    delays = [way.send(100, now) - now for now in range(1000)]
    assert 0.080 <= min(delays) < 0.081
    assert 0.119 < max(delays) <= 0.120


def test_neither_jitter_nor_a_shorter_link_reorders_packets():
    way = direction(round_trip_ms=200, jitter_ms=200)
    arrivals = [way.send(100, now=number / 1000) for number in range(100)]
    way.link = Link()
    arrivals.append(way.send(100, now=0.1))
    assert arrivals == sorted(arrivals)


@pytest.mark.parametrize(("loss", "least", "most"), [(0, 0, 0), (0.02, 150, 250), (1, 10_000, 10_000)])
def test_the_share_of_lost_packets_is_the_loss(loss, least, most):
    way = direction(loss=loss)
    assert least <= [way.send(100, now) for now in range(10_000)].count(None) <= most


def test_a_burst_is_paced_and_what_exceeds_the_queue_is_dropped():
    way = direction(round_trip_ms=2000, kbit_per_s=80, queue_ms=250)
    assert [way.send(1000, now=0) for _ in range(5)] == pytest.approx([1.1, 1.2, 1.3, None, None])
    assert way.send(1000, now=0.1) == pytest.approx(1.4)


def test_an_idle_link_saves_up_no_rate():
    way = direction(kbit_per_s=80)
    assert [way.send(1000, now) for now in (0, 60, 60)] == pytest.approx([0.1, 60.1, 60.2])


@pytest.mark.parametrize("properties", [{"loss": 2}, {"jitter_ms": 1}, {"kbit_per_s": 0}])
def test_impossible_properties_are_rejected(properties):
    with pytest.raises(ValueError, match=next(iter(properties))):
        Link(**properties)
