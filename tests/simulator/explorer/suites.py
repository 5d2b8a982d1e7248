"""Lists the deploy scenarios to simulate, and searches them for faults that violate an invariant."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Final, NamedTuple

from tests.simulator.explorer.history import History
from tests.simulator.explorer.setups import (
    BALANCER,
    CHOICES,
    FOLLOW_ADVICE,
    INSTANCE_LAYOUTS,
    Complication,
    Fault,
    Incident,
    Layout,
    Recovery,
    Release,
    Setup,
)


class Suite(NamedTuple):
    """Deploy scenarios, and the faults to inject at each of their steps."""

    setups: Sequence[Setup]
    faults: Sequence[Fault] = ()


_REMOTE_FAULTS: Final = (Fault.POWER_LOSS, Fault.LEAVE, Fault.FIREWALL)
"""Faults that are never injected on the host that runs the command."""

_COMMAND_FAULTS: Final = (Fault.CTRL_C, Fault.ABORT, Fault.KILL_AND_RESUME, Fault.KILL_AND_REPLACE, Fault.ROLLBACK)

_HOST_FAULTS: Final = (
    Fault.AGENT_RESTART,
    Fault.FAILING_CHECK,
    Fault.FAILING_HANDLER,
    Fault.CRASH,
    Fault.OTHER_ROLLOUT,
    Fault.OTHER_DRAIN,
)

_KEEP: Final = "-service -drain -keep"
_BY_TAG: Final = "-tag -drain -keep"
"""Rollout flags that select hosts by tag. Unlike -service, a tag still matches after an application deregisters."""

_COMPARABLE: Final = (Layout.PLAIN, Layout.EXPORTER, Layout.LONE_SERVICE)
"""A declared service without an instance has no tags. Beside a job, its extra disk writes shift the times."""

_BOTH: Final = (False, True)

_ENDINGS: Final = (
    *((release, Complication.NONE) for release in Release if release not in {Release.MISTYPED, Release.HANGS}),
    (Release.WORKS, Complication.PAUSE),
    (Release.WORKS, Complication.ABORT),
    (Release.CRASHES_ON_A, Complication.PAUSE),
    (Release.WORKS, Complication.STOPPED),
    (Release.WORKS, Complication.MAINTAINED),
    (Release.DOES_NOT_START, Complication.STOPPED),
)

_TYPOS: Final = ((Recovery.TYPO,), (Recovery.TYPO_BREAKS,), (Recovery.TYPO_HANGS,))
_FAILURES: Final = (Release.DOES_NOT_START, Release.MISTYPED, Release.HANGS, Release.SERVER_DOWN)

_MISTAKES: Final = (
    *product(_FAILURES, (Complication.NONE, Complication.FIRST), [()]),
    *product(_FAILURES, [Complication.NONE], _TYPOS),
    *product((Release.WORKS, Release.CRASHES_ON_A, Release.CRASHES_EVERYWHERE), [Complication.NONE], _TYPOS),
    (Release.WORKS, Complication.PAUSE, (Recovery.TYPO,)),
    (Release.SERVER_DOWN, Complication.AGAIN, ()),
)
"""Failure scenarios, as (release behavior, complication, mistyped rollbacks)."""

SUITES: Final[Mapping[str, Suite]] = {
    # Each bad release with each remedy, and no other fault.
    "remedies": Suite(
        [
            Setup(fleet, registers, flags, release, complication, recoveries)
            for fleet, registers, flags, (release, complication), recoveries in product(
                ("abl", "abcl"),
                _BOTH,
                (_KEEP, "-service -drain", "-service -renew", _BY_TAG, "-tag -drain", "-tag"),
                _ENDINGS,
                ((Recovery.ROLLBACK,), (Recovery.ADVICE, Recovery.ADVICE), (Recovery.FIX,)),
            )
            if complication is not Complication.STOPPED or "-service" in flags  # -tag selects that host on purpose
        ]
    ),
    # A remedy while a host is catching up with the bad release.
    "catch-up": Suite(
        [
            Setup("abcl", registers, flags, release, Complication.LATE, (recovery,))
            for registers, flags, release, recovery in product(
                _BOTH,
                (_KEEP, _BY_TAG),
                (Release.WORKS, Release.CRASHES_ON_A, Release.CRASHES_EVERYWHERE),
                (Recovery.ROLLBACK, Recovery.FIX),
            )
        ]
    ),
    # A fault at each step of a remedy.
    "troubled": Suite(
        [
            Setup("abl", False, _KEEP, recoveries=(Recovery.ROLLBACK,)),
            Setup("abl", False, _KEEP, recoveries=(Recovery.FIX,)),
            Setup("abl", True, _KEEP, recoveries=(Recovery.ROLLBACK,)),
            Setup("abl", True, "-service -renew", recoveries=(Recovery.ROLLBACK,)),
            Setup("abl", True, _KEEP, Release.DOES_NOT_START, recoveries=(Recovery.ADVICE,)),
            Setup("abl", True, _BY_TAG, complication=Complication.ABORT, recoveries=(Recovery.ADVICE,)),
            Setup("abcl", True, _KEEP, Release.CRASHES_EVERYWHERE, recoveries=(Recovery.ROLLBACK,)),
            Setup("abcl", True, _KEEP, Release.CRASHES_ON_A, recoveries=(Recovery.ROLLBACK,)),
            Setup("abl", True, _BY_TAG, Release.CRASHES_ON_A, recoveries=(Recovery.FIX,)),
        ],
        (Fault.POWER_LOSS, Fault.AGENT_RESTART, Fault.CRASH, Fault.CRASH_EVERYWHERE, Fault.CTRL_C, Fault.RETIRE),
    ),
    # The operator mistypes a version or a handler hangs, and then the advice is followed blindly.
    "mistakes": Suite(
        [
            Setup(fleet, False, flags, release, complication, (*before, place))
            for fleet, flags, (release, complication, before), place in product(
                ("al", "abl", "abcl"), (_KEEP, "-service -drain"), _MISTAKES, FOLLOW_ADVICE
            )
        ]
    ),
    # A host breaks at each step of that.
    "obstacles": Suite(
        [
            Setup(fleet, flags=flags, release=release, recoveries=(*before, place))
            for (fleet, flags, release, before), place in product(
                (
                    ("abl", _KEEP, Release.DOES_NOT_START, ()),
                    ("abl", _KEEP, Release.WORKS, (Recovery.TYPO,)),
                    ("abcl", "-service -drain", Release.WORKS, (Recovery.ROLLBACK,)),
                ),
                FOLLOW_ADVICE,
            )
        ],
        (Fault.FAILING_HANDLER, Fault.HANGING_HANDLER, Fault.FAILING_CHECK, Fault.AGENT_RESTART, Fault.POWER_LOSS),
    ),
    # The operator takes the other options that a command offers, such as -resume, -replace and -force.
    "options": Suite(
        [
            Setup(fleet, False, flags, release, complication, (before, choice))
            for fleet, flags, (release, complication), before, choice in product(
                ("abl", "abcl"),
                (_KEEP, "-service -drain"),
                (
                    *product(_FAILURES, [Complication.NONE]),
                    *product([Release.WORKS], (Complication.PAUSE, Complication.PATCH)),
                ),
                (Recovery.NEXT, Recovery.ROLLBACK),
                CHOICES,
            )
        ]
    ),
    # A host breaks at each step of that.
    "refusals": Suite(
        [
            Setup("abl", flags=_KEEP, recoveries=(Recovery.NEXT, Recovery.FIRST_OPTION)),
            Setup("abl", flags=_KEEP, recoveries=(Recovery.ROLLBACK, Recovery.LAST_OPTION)),
        ],
        (Fault.FAILING_HANDLER, Fault.HANGING_HANDLER, Fault.FAILING_CHECK, Fault.FIREWALL),
    ),
    # A fault at each step of a deploy.
    "deploys": Suite(
        [
            *(
                Setup(fleet, registers, flags)
                for fleet, registers, flags in product(("ab", "abl", "abc"), _BOTH, ("-service -drain", "-service"))
            ),
            Setup("abc", flags="-service -drain -parallel"),
            Setup(complication=Complication.UNDRAINED),
            Setup(flags="-service", release=Release.MISTYPED),
        ],
        (*_REMOTE_FAULTS, *_HOST_FAULTS, *_COMMAND_FAULTS),
    ),
    # Each way to select hosts without -drain, for each layout of tags and services, with a bad release and its remedy.
    "layouts": Suite(
        [
            Setup(fleet, registers, flags, release, complication, recoveries, layout=layout)
            for layout in Layout
            if layout not in INSTANCE_LAYOUTS
            for fleet, registers, flags, (release, complication), recoveries in product(
                ("abcdl",) if layout is Layout.ZONES else ("abl", "abcdl"),
                _BOTH,
                ("", "-tag", "-service", "-keep"),
                (
                    *product((Release.WORKS, Release.DOES_NOT_START, Release.CRASHES_EVERYWHERE), [Complication.NONE]),
                    (Release.WORKS, Complication.ABORT),
                ),
                ((Recovery.ADVICE,), (Recovery.FIX,)),
            )
        ]
    ),
    # A fault at each step of a deploy without -drain.
    "defaults": Suite(
        [
            Setup(flags=""),
            Setup(registers=True, flags="-tag"),
            Setup(flags="-service", complication=Complication.STOPPED),
            Setup(flags="-service", layout=Layout.OWN_TAGS),
            Setup("abcd", flags="-service -parallel", layout=Layout.ZONES),
            Setup("abc", True, "-service", layout=Layout.RELEASE_TAGS),
            Setup(flags="", layout=Layout.EXPORTER),
            Setup(flags="-tag", layout=Layout.LONE_SERVICE),
            Setup(flags="-service", layout=Layout.JOB),
        ],
        (*_REMOTE_FAULTS, *_HOST_FAULTS, *_COMMAND_FAULTS),
    ),
    # Hosts with several instances or with warnings, and each bad release with its remedy.
    "instances": Suite(
        [
            Setup(fleet, registers, flags, release, complication, recoveries, layout=layout)
            for fleet, layout, registers, flags, (release, complication), recoveries in product(
                ("abl", "abcl"),
                INSTANCE_LAYOUTS,
                _BOTH,
                ("-tag", _KEEP),
                (
                    *product((Release.WORKS, Release.DOES_NOT_START, Release.CRASHES_EVERYWHERE), [Complication.NONE]),
                    (Release.WORKS, Complication.LATE),
                ),
                ((Recovery.ADVICE,), (Recovery.FIX,)),
            )
        ]
    ),
    # A fault at each step of a deploy to such hosts.
    "checks": Suite(
        [
            *(Setup(flags="-service -drain", layout=layout) for layout in INSTANCE_LAYOUTS),
            Setup("abc", flags="", layout=Layout.ROLES),
            Setup(registers=True, flags="-service", release=Release.DOES_NOT_START, layout=Layout.WORKERS),
        ],
        (*_REMOTE_FAULTS, *_HOST_FAULTS, *_COMMAND_FAULTS),
    ),
}


def explore(setup: Setup, faults: Sequence[Fault], depth: int, before: Sequence[Incident] = ()) -> Iterator[History]:
    """Yield the runs of a scenario with up to `depth` faults. Failing runs get no further faults."""
    history = History(setup, before)
    # To retire an application, the operator of a configured service edits the configuration instead of draining it.
    is_comparable = not setup.registers and all(incident.fault is not Fault.RETIRE for incident in before)
    is_comparable &= setup.layout in _COMPARABLE
    if is_comparable and History(replace(setup, registers=True, declares=True), before).story != history.story:
        history.violations.add("declared: the story differs from that of a configured service")
    yield history
    if len(before) < depth and not history.violations:
        for incident in _list_incidents(setup, history.steps, faults, is_first=not before):
            yield from explore(setup, faults, depth, (*before, incident))


def _list_incidents(
    setup: Setup, steps: Sequence[int], faults: Sequence[Fault], *, is_first: bool
) -> Iterator[Incident]:
    hosts = setup.fleet.replace(BALANCER, "")
    for at, fault in product(steps, faults):
        if fault is Fault.RETIRE:
            if is_first and at == steps[0]:  # only between commands
                yield Incident(at, fault, hosts[-1])
        elif fault in {*_COMMAND_FAULTS, Fault.CRASH_EVERYWHERE}:
            yield Incident(at, fault)
        else:
            yield from (
                Incident(at, fault, name) for name in hosts if name != setup.home or fault not in _REMOTE_FAULTS
            )
