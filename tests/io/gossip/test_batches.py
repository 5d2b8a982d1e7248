"""Alive messages wait for each other and for the detector's decision, but none is lost or waits long."""

from random import Random

import pytest

from serfmp.io.gossip.batches import ALIVE_BURST, STORM_INTERVAL, WAITING_BYTES, PacketBatches
from serfmp.process.loop import Loop
from tests.harness.tiers import long_after

ACK = b"\x02ack"
STEP = 0.01


def alive(number):
    return b"\x04%d" % number


class Stage:
    """Batches on a loop whose clock only the test moves."""

    def __init__(self):
        self.now = 0.0
        self.sent = []
        """The time and the messages of each batch."""
        self._loop = Loop(lambda: self.now)
        self.batches = PacketBatches(self._loop, self._note)

    def _note(self, batch):
        self.sent.append((self.now, [message for packet in batch.packets for message in packet[4]]))

    def receive(self, *messages):
        self.batches.add(("127.0.0.2", 7946, self.now, True, messages))
        self.batches.send_due()

    def pass_time(self, seconds):
        for _ in range(round(seconds / STEP)):
            self.now += STEP
            self._loop.skip_wait()
            self._loop.run_once()

    def messages(self):
        return [messages for _, messages in self.sent]


def test_a_copy_waits_for_the_decision_and_is_dropped_if_it_is_settled():
    stage = Stage()
    stage.receive(alive(1), alive(2))
    stage.receive(alive(1))
    stage.receive(alive(2), alive(1))
    stage.batches.drop({alive(1)})
    assert stage.messages() == [[alive(1), alive(2)]]
    stage.pass_time(2 * STORM_INTERVAL)
    assert stage.messages()[1:] == [[alive(2)]]


def test_nothing_is_sent_if_all_copies_are_settled():
    stage = Stage()
    stage.receive(alive(1))
    stage.receive(alive(1))
    stage.batches.drop({alive(1)})
    stage.pass_time(2 * STORM_INTERVAL)
    stage.batches.send_now()
    assert stage.messages() == [[alive(1)]]


@pytest.mark.parametrize("news", [alive(2), ACK, alive(1) + bytes(WAITING_BYTES)], ids=["alive", "ack", "long"])
def test_news_does_not_wait_behind_a_copy(news):
    stage = Stage()
    stage.receive(alive(1))
    stage.receive(alive(1))
    stage.receive(news)
    assert sorted(stage.messages()[1]) == sorted([alive(1), news])


def test_a_storm_has_one_batch_in_each_interval_after_a_burst():
    stage, seconds = Stage(), 10
    for number in range(round(seconds / STEP)):
        stage.receive(alive(number))
        stage.pass_time(STEP)
    assert len(stage.sent) <= 2 * ALIVE_BURST + seconds / STORM_INTERVAL


@pytest.mark.parametrize("seed", long_after(2, range(10)))
def test_each_message_arrives_in_time_unless_it_was_settled(seed):
    rng, stage, owed = Random(seed), Stage(), []
    for _ in range(1000):
        message, before = rng.choice([ACK, *map(alive, range(12))]), len(stage.sent)
        if rng.random() < 0.2 and message != ACK:
            stage.batches.drop({message})
            owed = [(due, waiting) for due, waiting in owed if waiting != message]
        else:
            owed.append((stage.now + (0 if message == ACK else STORM_INTERVAL + 2 * STEP), message))
            stage.receive(message)
        stage.pass_time(rng.choice([0, 0, STEP, 5 * STEP]))
        for at, messages in stage.sent[before:]:
            assert sorted(messages) == sorted(waiting for _, waiting in owed)
            assert all(at <= due for due, _ in owed)
            owed = []
        assert all(stage.now <= due for due, _ in owed)
