"""Extracts the suggested next steps from a refused or stopped command's output, as an operator would."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from serfmp.rollout.driver.remedies import Advice, Remedy
from serfmp.rollout.progress import RolloutReport

_OPTION: Final = re.compile(
    r"-(?P<mode>resume|abort) (?P<rollout>[0-9a-f]{8})(?P<kill> -kill)?(?: -skip=\w+)*"
    r"|(?:add|with|use) -(?P<flag>replace|force|kill|rollback)"
    r"|(?:add|with)(?: -skip=\w+)+"
    r"|'serfmp undrain' on (?P<drained>\w(?:, \w\b)*)"
)


class Line(NamedTuple):
    """A command that starts a rollout."""

    payload: bytes
    options: Mapping[str, Any]
    is_rollback: bool = False
    kill: bool = False
    replace: bool = True

    @classmethod
    def of(cls, remedy: Remedy) -> Line:
        """Convert a suggested fix to a rollout command."""
        return cls(remedy.payload, remedy.options, remedy.is_rollback, remedy.kill)


class Resume(NamedTuple):
    """A suggestion to continue a rollout with `serfmp rollout -resume`."""

    rollout: str
    skip: tuple[str, ...] = ()
    force: bool = False


class Abort(NamedTuple):
    """A suggestion to run `serfmp rollout -abort`."""

    rollout: str
    kill: bool


class Undrain(NamedTuple):
    """A suggestion to run `serfmp undrain` on `hosts`."""

    hosts: tuple[str, ...]


Option = Line | Resume | Abort | Undrain


def list_options(typed: Line, report: RolloutReport, advice: Advice) -> list[Option]:
    """Return the commands that a rollout's output suggests, omitting the retry that must await a manual fix."""
    in_problems = [_read(typed, report, found) for text in report.problems for found in _OPTION.finditer(text)]
    return [*in_problems, *map(Line.of, advice.remedies[1:] if advice.repair else advice.remedies)]


def _read(typed: Line, report: RolloutReport, found: re.Match[str]) -> Option:
    skip = tuple(re.findall(r"-skip=(\w+)", found[0]))
    if found["mode"] == "resume":
        return Resume(found["rollout"], skip)
    if found["mode"] == "abort":
        return Abort(found["rollout"], bool(found["kill"]))
    if found["drained"]:
        return Undrain(tuple(found["drained"].split(", ")))
    if found["flag"] == "force" and not (report.plan.rollback or report.is_ended):  # the command prints this line
        return Resume(report.plan.task.id, force=True)
    if skip:
        return typed._replace(options={**typed.options, "skip": sorted({*typed.options.get("skip", ()), *skip})})
    with_flag = {
        "replace": typed._replace(replace=True),
        "force": typed._replace(options={**typed.options, "force": True}),
        "kill": typed._replace(kill=True),
        "rollback": typed._replace(is_rollback=True),
    }
    return with_flag[found["flag"]]
