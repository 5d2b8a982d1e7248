"""Reading the records of nodes."""

from collections import Counter

import pytest

from serfmp.errors import UserError
from serfmp.rollout.driver import status_queries
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import History, ListRuns, Reply, encode, unpack_plan
from serfmp.rollout.steps import SURVEY_WINDOW, RolloutDriver, Survey
from tests.rollout.world import Operator, pass_time, send


def test_the_list_names_the_members_that_do_not_respond():
    operator = Operator("ab")
    operator.roll()
    operator.nodes["b"].crash()
    (summary,), problems = operator.inquire(status_queries.list_all(["a", "b"]))
    assert (summary.counts, summary.unreported, problems) == ({"ok": 1}, 1, ["b is not responding"])


def test_a_plan_is_found_on_any_participant():
    operator = Operator("abc")
    plan = operator.roll(nodes=["c"]).plan
    assert unpack_plan(operator.inquire(status_queries.find(plan.task.id, ["a", "b", "c"]))) == plan


def test_a_rollout_is_not_denied_without_naming_the_silent_members():
    driver = RolloutDriver(status_queries.find("0123abcd", ["a"]))
    with pytest.raises(UserError, match=r"No node has a record .* \(a did not respond\)"):
        list(map(driver.poll, range(60)))


def test_a_target_without_output_has_a_reason():
    operator = Operator("abc")
    plan = operator.roll(canary=1, pause=True).plan
    operator.nodes["c"].crash()
    outputs, missing = operator.inquire(status_queries.read_outputs(RolloutProgress(plan), plan.targets))
    assert (outputs, missing) == ({"a": b"output\n"}, {"b": "has not run its handler", "c": "is not responding"})


def test_a_survey_asks_a_bounded_number_at_a_time_and_only_nodes_that_have_not_responded():
    nodes = [f"web{number:04}" for number in range(1000)]
    survey, asked, pending = Survey(ListRuns(), nodes), Counter(), []
    driver = RolloutDriver(step for step in [survey])
    for tick in range(1000):
        for query, node in pending:
            # One node never responds, and every tenth loses its first response.
            if node != "web0500" and (asked[node] > 1 or not node.endswith("7")):
                query.on_answer(node, encode(Reply()))
        pending = [(query, node) for query in driver.poll(tick / 10) for node in query.nodes]
        assert len(pending) <= SURVEY_WINDOW
        asked.update(node for _, node in pending)
        if driver.is_done:
            break
    assert (driver.is_done, list(survey.silent), Counter(asked.values())) == (True, ["web0500"], {1: 899, 2: 100, 6: 1})


def test_the_short_histories_leave_out_old_rollouts_and_know_what_has_ended_elsewhere():
    operator = Operator("abc")
    operator.roll()
    paused = operator.roll(canary=1, pause=True)

    def listed(history):
        return [one.status for one in operator.inquire(status_queries.list_all("abc", history))[0]]

    assert [listed(history) for history in (History.ALL, History.LATEST, History.OPEN)] == [
        ["ok", "paused"],
        ["paused"],
        ["paused"],
    ]
    operator.nodes["c"].crash()
    pass_time(operator, 10)
    operator.resume(paused)
    operator.nodes["c"].restart()
    assert (listed(History.LATEST), listed(History.OPEN)) == (["ok"], [])
    assert send(operator.world, ListRuns(history=History.OPEN)).entries == ()
