"""The gossip process drops only those copies that the detector would ignore."""

from random import Random

import pytest

from serfmp.detector.journal import Recovered
from serfmp.detector.swim.local_node import LARGEST_STEP
from serfmp.detector.swim.settled import MEMBERS_LIMIT, MESSAGES_PER_MEMBER, SettledMessages
from serfmp.io.gossip.duplicates import DuplicateFilter
from serfmp.process.metrics import Metrics
from serfmp.wire.address import to_text
from serfmp.wire.messages import Alive, Dead, Suspect, encode
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, STRANGER, VERSIONS, Rig, address_of
from tests.harness.tiers import long_after


class FilteredRig:
    """A core behind the filter of the gossip process, or without one."""

    def __init__(self, *, drops):
        self._drops = drops
        self.dropped = 0
        self._start(Rig(reconnect_timeout=20, tombstone_timeout=20))

    def _start(self, rig):
        self.rig, self.settled, self.filter = rig, SettledMessages(rig.core.ignores), DuplicateFilter(Metrics())

    def restart(self):
        old = self.rig
        self._start(Rig(Recovered.read(old.saved.items()), 2, old.now, reconnect_timeout=20, tombstone_timeout=20))
        self.rig.saved = old.saved

    def receive(self, message, source):
        if self._drops and not self.filter.drop_duplicates([encode(message)]):
            self.dropped += 1
            return
        self.rig.receive(message, source)
        if isinstance(message, Alive):
            self.settled.offer(encode(message), message)

    def end_iteration(self):
        """Return the effects and the changes of the saved state."""
        effects, batches = self.rig.take(), self.rig.batches
        self.rig.batches = []
        for changes in batches:
            self.settled.review(changes)
        self.filter.settle(self.settled.added, self.settled.revoked)
        self.settled.mark_sent()
        return effects, batches


def alive(name, incarnation, address=None, restart_ms=0):
    address = address or (OWN_ADDRESS if name == OWN else address_of(name))
    return Alive(incarnation, name, address, PORT, b"\xff\x80", VERSIONS, restart_ms)


def invent(rng, level):
    name = rng.choice(["x", "x", "x", "y", OWN])
    incarnation = max(0, level + rng.choice([-2, -1, 0, 0, 0, 1, 1, LARGEST_STEP - 1, 2 * LARGEST_STEP]))
    return rng.choice(
        [
            *[alive(name, incarnation)] * 6,
            alive(name, incarnation, address_of("elsewhere")),
            alive(name, incarnation, restart_ms=3000),
            Suspect(incarnation, name, rng.choice("yz")),
            Dead(incarnation, name, rng.choice([name, "z"])),
        ]
    )


@pytest.mark.parametrize("seed", long_after(2, range(20)))
def test_a_detector_behind_the_filter_does_the_same_as_one_that_gets_every_copy(seed):
    rng, history = Random(seed), []
    filtered, plain = both = FilteredRig(drops=True), FilteredRig(drops=False)
    for step in range(800):
        draw = rng.random()
        if draw < 0.05:
            seconds = rng.choice([0.1, 0.6, 3, 3, 70])  # the longest one lets members fail and be reaped
            for side in both:
                side.rig.pass_time(seconds)
        elif draw < 0.055:
            for side in both:
                side.restart()
        else:
            message = rng.choice(history[-8:]) if history and draw < 0.7 else invent(rng, step // 20)
            history.append(message)
            source = rng.choice([STRANGER, (to_text(address_of(message.node)), PORT)])
            for side in both:
                side.receive(message, source)
        assert filtered.end_iteration() == plain.end_iteration(), f"step {step}"
    assert filtered.dropped > 0


def test_only_the_latest_messages_of_the_latest_members_stay_settled():
    settled, in_gossip = SettledMessages(lambda _message: True), set()
    for number in range(2 * MEMBERS_LIMIT):
        for incarnation in range(2 * MESSAGES_PER_MEMBER):
            message = alive(f"n{number}", incarnation)
            settled.offer(encode(message), message)
            in_gossip = (in_gossip - settled.revoked) | settled.added
            settled.mark_sent()
    assert len(in_gossip) == MEMBERS_LIMIT * MESSAGES_PER_MEMBER
    assert encode(message) in in_gossip
