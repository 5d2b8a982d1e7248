"""The whole stories of some histories of the explorer, so that a change of behavior shows as a diff.

After an intended change, run `.venv/bin/python -m tests.scenarios.test_stories`, and review `git diff
tests/data/stories`.
"""

from pathlib import Path

import pytest

from tests.simulator.explorer.history import History
from tests.simulator.explorer.setups import Complication, Fault, Incident, Recovery, Release, Setup

DIRECTORY = Path(__file__).parents[1] / "data" / "stories"
KEEP, TAG = "-service -drain -keep", "-tag -drain -keep"
ADVICE, ROLLBACK, FIX = (Recovery.ADVICE,), (Recovery.ROLLBACK,), (Recovery.FIX,)

STORIES = {
    "deploy-two-at-a-time": (Setup("abcl", flags="-service -drain -parallel"),),
    "release-does-not-start": (Setup("abl", True, KEEP, Release.DOES_NOT_START, recoveries=ADVICE),),
    "release-crashes-on-one-host": (Setup("abcl", True, KEEP, Release.CRASHES_ON_A, recoveries=ROLLBACK),),
    "release-crashes-everywhere": (Setup("abcl", True, TAG, Release.CRASHES_EVERYWHERE, recoveries=ROLLBACK),),
    "fix-after-a-crash-everywhere": (Setup("abl", True, KEEP, Release.CRASHES_EVERYWHERE, recoveries=FIX),),
    "fix-repairs-a-crashed-host": (Setup("abcl", True, KEEP, Release.CRASHES_ON_A, recoveries=FIX),),
    "download-server-is-down": (Setup("abcl", False, KEEP, Release.SERVER_DOWN, recoveries=ADVICE * 2),),
    "aborted-canary": (Setup("abl", False, KEEP, complication=Complication.ABORT, recoveries=ADVICE),),
    "paused-canary-crashes": (Setup("abl", False, KEEP, Release.CRASHES_ON_A, Complication.PAUSE, ADVICE),),
    "stopped-application": (Setup("abcl", True, KEEP, Release.DOES_NOT_START, Complication.STOPPED, ADVICE),),
    "rollback-while-a-host-catches-up": (
        Setup("abcl", False, KEEP, complication=Complication.LATE, recoveries=ROLLBACK),
    ),
    "crash-loop-during-a-rollback": (
        Setup("abl", False, KEEP, recoveries=ROLLBACK),
        Incident(52, Fault.CRASH_EVERYWHERE),
    ),
    "peer-crashes-during-a-rollback": (Setup("abl", False, KEEP, recoveries=ROLLBACK), Incident(52, Fault.CRASH, "b")),
    "mistyped-deploy-with-defaults": (Setup("abl", False, "-service -renew", Release.MISTYPED),),
    "interrupted-rollback": (Setup("abl", False, KEEP, recoveries=ROLLBACK), Incident(62, Fault.CTRL_C)),
    "crashed-host-is-off-during-the-rollback": (
        Setup("abcl", True, KEEP, Release.CRASHES_ON_A, recoveries=ROLLBACK),
        Incident(62, Fault.POWER_LOSS, "a"),
    ),
    "pair-loses-a-host-during-the-drain": (Setup("ab"), Incident(4, Fault.POWER_LOSS, "b")),
    "peer-fails-after-an-undrain": (Setup(complication=Complication.UNDRAINED), Incident(4, Fault.FAILING_CHECK, "b")),
    "agent-restarts-during-the-drain": (Setup(), Incident(5, Fault.AGENT_RESTART, "a")),
    "host-leaves-before-its-turn": (Setup("abcl"), Incident(5, Fault.LEAVE, "c")),
    "host-is-in-another-rollout": (Setup("abl"), Incident(0, Fault.OTHER_ROLLOUT, "a")),
    "abort-during-the-drain": (Setup(), Incident(5, Fault.ABORT)),
    "command-is-killed-and-resumed": (Setup("abcl"), Incident(15, Fault.KILL_AND_RESUME)),
    "rollback-replaces-a-running-deploy": (Setup(), Incident(15, Fault.ROLLBACK)),
    "mistyped-rollback": (Setup("abl", False, KEEP, recoveries=(Recovery.TYPO, Recovery.DOCTOR)),),
    "mistyped-rollback-after-a-crash": (
        Setup("abl", False, KEEP, Release.CRASHES_EVERYWHERE, recoveries=(Recovery.TYPO_BREAKS, Recovery.SHOW)),
    ),
    "handler-hangs": (Setup("abl", False, KEEP, Release.HANGS, recoveries=(Recovery.COMMAND,)),),
    "broken-host-needs-a-person": (
        Setup("abl", False, KEEP, recoveries=(Recovery.ROLLBACK, Recovery.COMMAND)),
        Incident(45, Fault.FAILING_HANDLER, "a"),
    ),
}


def tell(name):
    setup, *incidents = STORIES[name]
    return "".join(f"{line}\n" for line in [str(setup), *History(setup, incidents).story])


@pytest.mark.parametrize("name", STORIES)
def test_a_history_has_its_expected_story(name):
    assert tell(name) == (DIRECTORY / f"{name}.txt").read_text()


def test_no_expected_story_breaks_a_rule():
    assert [path.name for path in DIRECTORY.iterdir() if "BROKEN" in path.read_text()] == []


if __name__ == "__main__":
    for story in STORIES:
        (DIRECTORY / f"{story}.txt").write_text(tell(story))
