"""A rollout is `running` for as long as its command is."""

from functools import partial

import pytest

from serfmp.rollout.driver import next_steps
from serfmp.rollout.driver.heartbeat import PLANNED_SILENCE
from serfmp.rollout.driver.remedies import needs_remedy
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import DRIVER_TIMEOUT, ShowRun
from tests.rollout.world import Operator, fail_handlers, pass_time


def show(operator, plan):
    """Return the report of `-show` for this instant."""
    shown = RolloutProgress(plan)
    for name, node in operator.nodes.items():
        if node.is_up:
            node._node.handle(ShowRun(plan.task.id), partial(shown.absorb, name))
        else:
            shown.absorb_silence([name])
    return shown.report()


def watch(operator, progress):
    """Return a report for each event of the simulation, from the first start until the command exits."""
    reports = []
    operator.wait(lambda: progress.has_started)
    operator.wait(lambda: reports.append(show(operator, progress.plan)) or not operator.command.is_up)
    return reports


def restart_slowly(node):
    def run(_task, _on_end):
        node.crash()
        node.world.scheduler.after(20, node.restart)

    node.run = run


@pytest.mark.parametrize("hosts", ["ab", "abcd"])
def test_a_rollout_whose_only_busy_host_restarts_is_running_and_gets_no_advice(hosts):
    operator = Operator(hosts)
    for node in operator.nodes.values():
        restart_slowly(node)
    reports = watch(operator, operator.begin(payload=b"v2", restart=True))
    assert any("unknown" in report.counts for report in reports)
    assert {report.status for report in reports} == {"running", "ok"}
    assert not any(needs_remedy(report, None) for report in reports)
    assert not any(next_steps.advise(report) for report in reports if report.status == "running")


def test_a_deploy_that_stores_its_release_is_running_until_it_is_ok():
    operator = Operator("ab")
    assert {report.status for report in watch(operator, operator.begin(payload=b"v2", keep=True))} == {"running", "ok"}


@pytest.mark.parametrize("host", "ab")
def test_a_deploy_that_stores_no_release_has_stopped_once_its_command_exits(host):
    operator = Operator("ab")
    fail_handlers(operator.nodes[host])
    assert show(operator, operator.roll(payload=b"v2", keep=True).plan).status == "stopped"


@pytest.mark.parametrize(("host", "seconds"), [("b", DRIVER_TIMEOUT), ("a", PLANNED_SILENCE)])
def test_the_silence_of_a_command_may_be_longer_while_its_own_agent_restarts(host, seconds):
    operator = Operator("abc")
    operator.nodes[host].run = lambda _task, _on_end: operator.nodes[host].crash()
    progress = operator.begin(restart=True)
    operator.wait(lambda: not operator.nodes[host].is_up)
    pass_time(operator, 0.5)
    operator.command.crash()
    pass_time(operator, seconds - 2)
    assert show(operator, progress.plan).status == "running"
    pass_time(operator, 4)
    assert show(operator, progress.plan).status == "stopped"
