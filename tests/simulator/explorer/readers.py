"""Computes the advice that `serfmp rollout -show NAME` and `serfmp doctor` would print first for a simulated fleet."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from serfmp.rollout.cluster import ClusterView, KnownMember
from serfmp.rollout.desired_release import DesiredRelease, report_on
from serfmp.rollout.driver import keep, status_queries
from serfmp.rollout.driver.remedies import Advice, advise_catching_up, find_advice
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.driver.trouble import list_troubles
from serfmp.rollout.messages import History, ListRuns, unpack_plan
from serfmp.rollout.planning import orchestration_members
from serfmp.rollout.progress import RolloutStatus
from serfmp.rollout.steps import Procedure, Survey


def read_show(name: str, members: Sequence[KnownMember], releases: Mapping[str, DesiredRelease]) -> Procedure[Advice]:
    """Return the recovery advice that `serfmp rollout -show NAME` would print."""
    summaries, _ = yield from status_queries.list_all(orchestration_members(members))
    named = [one for one in summaries if one.task.name == name]
    chosen = [one for one in named if one.status not in {RolloutStatus.OK, RolloutStatus.ENDED}] or named
    advice = (yield from _advise(chosen[-1].task.id, members, releases)) if chosen else Advice()
    return advice or (yield from _advise_catching_up(members, releases))


def read_doctor(members: Sequence[KnownMember], releases: Mapping[str, DesiredRelease]) -> Procedure[Advice]:
    """Return the first recovery suggestion that `serfmp doctor` would print."""
    survey = Survey(ListRuns(wants_last_runs=True, history=History.OPEN), orchestration_members(members))
    summaries = yield from status_queries.summarize_all(survey, History.OPEN)
    rejected = {node: [run for run in one.last_runs if run.is_rejected] for node, one in survey.replies.items()}
    for trouble in list_troubles(summaries, rejected, ClusterView(members), releases):
        if advice := (yield from _advise(trouble.rollout, members, releases)):
            return advice
    return (yield from _advise_catching_up(members, releases))


def _advise_catching_up(members: Sequence[KnownMember], releases: Mapping[str, DesiredRelease]) -> Procedure[Advice]:
    survey = Survey(ListRuns(wants_last_runs=True, history=History.NONE), orchestration_members(members))
    yield survey
    found = (advise_catching_up(report_on(release, members, survey.replies)) for release in releases.values())
    return next(filter(None, found), Advice())


def _advise(rollout: str, members: Sequence[KnownMember], releases: Mapping[str, DesiredRelease]) -> Procedure[Advice]:
    progress = RolloutProgress(unpack_plan((yield from status_queries.find(rollout, orchestration_members(members)))))
    if progress.plan.task.keep:
        yield from keep.find_admitted(progress, members)
    absent = ClusterView(members).find_absent(progress.plan.participants)
    yield from status_queries.refresh(progress, progress.plan.participants, absent)
    report = replace(progress.report(), absent=absent)
    return (yield from find_advice(report, releases.get(report.plan.task.name), members))
