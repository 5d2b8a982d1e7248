"""Defines a simulated deploy scenario: the fleet, the deploy, the operator's next commands, and the faults."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from enum import StrEnum
from typing import Final, NamedTuple

BALANCER: Final = "l"


class Release(StrEnum):
    """How the new release behaves. The `CRASHES_*` variants deploy successfully, and crash only afterward."""

    WORKS = "works"
    DOES_NOT_START = "does not start"
    CRASHES_ON_A = "crashes on a"
    CRASHES_EVERYWHERE = "crashes everywhere"
    SERVER_DOWN = "server down"
    """The download server is down, so every handler fails, even in a rollback."""
    MISTYPED = "mistyped"
    """The release's handler fails."""
    HANGS = "hangs"
    """The release's handler runs past the timeout."""


class Complication(StrEnum):
    """A complication before or during the simulated deploy."""

    NONE = ""
    PAUSE = "pause"
    """The deploy pauses after one canary."""
    ABORT = "abort"
    """The deploy pauses after one canary, and is then aborted."""
    LATE = "late"
    """The last host is down during the deploy, and installs the release automatically when it returns."""
    UNDRAINED = "undrained"
    """An earlier deploy failed on the first host, and the operator put that host back into service."""
    STOPPED = "stopped"
    """The operator has drained the last host, and stopped its application."""
    MAINTAINED = "maintained"
    """The application has crashed on the last host, and the operator has drained and undrained that host."""
    FIRST = "first deploy"
    """There was no earlier deploy."""
    AGAIN = "same release"
    """The deploy installs the good release again."""
    PATCH = "failed patch"
    """An unrelated rollout, named `config`, failed on the first host and was aborted. That host is still drained."""


class Layout(StrEnum):
    """The instances, checks and further services of the hosts."""

    PLAIN = ""
    OWN_TAGS = "own tags"
    """Each instance has a tag of its own, as `primary` or `az-1`."""
    ZONES = "zones"
    """`a` and `b` share a tag, and the other hosts share another."""
    RELEASE_TAGS = "release tags"
    """Each instance has its release as a tag, in a form that does not look like a version."""
    EXPORTER = "exporter"
    """Every host has a second service, including the load balancer."""
    LONE_SERVICE = "lone service"
    """`a` has the only instance of a second service."""
    JOB = "job"
    """A batch job is registered on `a` for the first half of each minute."""
    WORKERS = "workers"
    """Each host has three instances. One is always dead, and a release that does not start kills only one more."""
    ROLES = "roles"
    """Each host has the instances `primary` and `replica`, of which one passes: the first only on `a`."""
    WARNS_IF_DEAD = "warns if dead"
    """The check reports an outage as a warning, like `redis-cli ping` in Consul's form."""
    ALWAYS_WARNS = "always warns"
    """The check of a healthy instance warns."""


INSTANCE_LAYOUTS: Final = (Layout.WORKERS, Layout.ROLES, Layout.WARNS_IF_DEAD, Layout.ALWAYS_WARNS)
"""The layouts in which a host's service is more than passing or failing."""


class Recovery(StrEnum):
    """A recovery action that the operator takes after the deploy."""

    ADVICE = "advice"
    """The first remedy that the previous command suggested, or else a rollback."""
    ROLLBACK = "rollback"
    FIX = "fix"
    """Deploy a fixed release, aborting the previous rollout (-replace)."""
    NEXT = "next deploy"
    """Deploy a fixed release without aborting the previous rollout."""
    TYPO = "mistyped rollback"
    """A rollback to a mistyped release, whose handler fails."""
    TYPO_BREAKS = "mistyped rollback that does not start"
    TYPO_HANGS = "mistyped rollback that hangs"
    COMMAND = "follow the command"
    """The operator keeps running the first remedy that the last command printed, until there is none."""
    SHOW = "follow -show"
    DOCTOR = "follow doctor"
    FIRST_OPTION = "first option"
    """Whenever a command fails, the operator follows its first suggestion."""
    SECOND_OPTION = "second option"
    LAST_OPTION = "last option"


FOLLOW_ADVICE: Final = (Recovery.COMMAND, Recovery.SHOW, Recovery.DOCTOR)
"""Recovery strategies that follow the advice of `serfmp rollout`, `rollout -show` or `doctor`."""

CHOICES: Final = {Recovery.FIRST_OPTION: slice(1), Recovery.SECOND_OPTION: slice(2), Recovery.LAST_OPTION: slice(None)}
"""How each recovery strategy picks a suggested command: `suggestions[CHOICES[recovery]][-1]`."""


class Fault(StrEnum):
    """A fault to inject into a simulated deploy."""

    POWER_LOSS = "power loss"
    LEAVE = "leave"
    FIREWALL = "firewall"
    AGENT_RESTART = "agent restart"
    FAILING_CHECK = "failing check"
    FAILING_HANDLER = "failing handler"
    HANGING_HANDLER = "hanging handler"
    CRASH = "application crashes"
    RETIRE = "retire"
    """The operator drains the host, and stops its application."""
    OTHER_ROLLOUT = "other rollout"
    OTHER_DRAIN = "other rollout with -drain"
    CRASH_EVERYWHERE = "release crashes"
    CTRL_C = "Ctrl-C"
    ABORT = "abort"
    KILL_AND_RESUME = "kill and resume"
    KILL_AND_REPLACE = "kill and replace"
    ROLLBACK = "rollback"


class Incident(NamedTuple):
    """One injected fault, with its time and host."""

    at: int
    """Seconds since the good release was deployed."""
    fault: Fault
    host: str = ""


@dataclass(frozen=True, slots=True)
class Setup:
    """A deploy scenario before fault injection: fleet, flags, release and recovery commands."""

    fleet: str = "abl"
    """The host names, one letter each. `l` is the load balancer."""
    registers: bool = False
    flags: str = "-service -drain"
    """The deploy command's flags: any of -service, -drain, -tag, -keep and -parallel.

    With -renew, only the first deploy has -keep.
    """
    release: Release = Release.WORKS
    complication: Complication = Complication.NONE
    recoveries: tuple[Recovery, ...] = ()
    declares: bool = False
    """Whether hosts list their self-registering application in `expected_services`."""
    layout: Layout = Layout.PLAIN

    @property
    def home(self) -> str:
        """The host on which the commands run."""
        return BALANCER if BALANCER in self.fleet else self.fleet[0]

    def __str__(self) -> str:
        """Return a description on one line."""
        fleet, registers, *others, recoveries, declares, layout = astuple(self)
        kind = "declared" if declares else "registered" if registers else "configured"
        return ", ".join(filter(None, [fleet, kind, layout, *others, "+".join(recoveries)]))
