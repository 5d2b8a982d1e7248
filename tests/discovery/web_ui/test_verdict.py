"""The headline of the overview."""

import pytest

from serfmp.discovery.web_ui.verdict import Facts, RolloutNews, judge


@pytest.mark.parametrize(
    ("facts", "tone", "title"),
    [
        ({"serf": 2, "instances": {"passing": 3}}, "good", "All is well"),
        ({"missing": "Handlers"}, "idle", "Asking the members…"),
        ({"missing": "Handlers", "failed": 1}, "bad", "1 member has failed"),
        ({"silent": 3}, "bad", "3 members do not answer"),
        ({"doubt": "it is joining"}, "warn", "The cluster state is unknown"),
        ({"outages": ["a", "b", "c"], "failed": 1}, "bad", "a, b and c have no passing instance"),
        ({"news": RolloutNews([{"status_text": "timed out"}])}, "bad", "1 rollout has timed out"),
        ({"news": RolloutNews([{"status_text": "running"}])}, "busy", "1 rollout is running"),
        ({"news": RolloutNews(left_behind=1)}, "busy", "1 host is out of date"),
        ({"news": RolloutNews(in_service=["v2 is in service"])}, "bad", "v2 is in service"),
    ],
)
def test_the_title_has_the_gravest_problem_and_all_is_well_only_with_evidence(facts, tone, title):
    verdict = judge(Facts("a", **facts))
    assert (verdict.tone, verdict.title) == (tone, title)
