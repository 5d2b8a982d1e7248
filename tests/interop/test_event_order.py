"""Events that are sent in quick succession are handled in the order in which they were sent."""

from functools import partial
from pathlib import Path

import pytest

from tests.harness import Launcher, eventually
from tests.harness.files import lines

pytestmark = [pytest.mark.integration, pytest.mark.interop]

BURSTS, SIZE = 6, 4


@pytest.mark.parametrize("sender_kind", ["serf", "serfmp"])
def test_a_handler_gets_quick_events_of_either_program_in_order(
    launch: Launcher, tmp_path: Path, sender_kind: str
) -> None:
    seen = tmp_path / "seen"

    def is_handled(number: int) -> bool:
        return str(number) in lines(seen)

    receiver = launch.serfmp("receiver", handlers=[f"user:n=cat >> {seen}"])
    sender = launch.serf("sender") if sender_kind == "serf" else launch.serfmp("sender")
    sender.join(receiver)
    receiver.wait_statuses({"receiver": "alive", "sender": "alive"}, 60)
    numbers = iter(range(BURSTS * SIZE))
    for _ in range(BURSTS):
        # Serf puts the events of a gossip interval into one packet, the newest first.
        burst = [next(numbers) for _ in range(SIZE)]
        for number in burst:
            sender.event("n", b"%d\n" % number)
        eventually(partial(is_handled, burst[-1]), 60, "the last event is handled")
    eventually(lambda: len(lines(seen)) == BURSTS * SIZE, 60, "all events are handled")
    assert lines(seen) == [str(number) for number in range(BURSTS * SIZE)]
