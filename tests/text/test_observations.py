"""The words for what the failure detector has observed."""

import pytest

from serfmp.text.observations import RELATED_S, Evidence, History, cause, sentence


def seen(finding, at=0.0, by="peer", **facts):
    return Evidence(at, finding, by, "", 0, 0.0, facts)


@pytest.mark.parametrize(
    ("status", "entries", "words"),
    [
        ("failed", [seen("refused"), seen("dead")], "its agent crashed"),
        (
            "failed",
            [seen("refused"), seen("refuted"), seen("nacked"), seen("dead")],
            "it did not answer this agent or other nodes",
        ),
        ("failed", [seen("unanswered", expected=3), seen("dead")], "this agent may be partitioned"),
        ("failed", [seen("suspected"), seen("expired"), seen("dead", by="own")], "peer reported"),
        ("left", [seen("left")], "it announced that it was leaving"),
        ("left", [seen("dead")], "force-leave"),
        ("alive", [seen("suspected"), seen("refuted")], "refuted the suspicion in time"),
        ("alive", [seen("refuted"), seen("suspected")], "it is suspected"),
        ("alive", [seen("stalled", lost=3.0), seen("accused", RELATED_S)], "starved of CPU for 3.0 s"),
        ("alive", [seen("stalled", lost=3.0), seen("accused", RELATED_S + 1)], "did not notice any local delay"),
    ],
)
def test_the_cause_is_that_of_the_last_incident(status, entries, words):
    assert words in cause(History("node", status, 0.0, tuple(entries)))


def test_without_observations_no_cause_is_claimed_and_their_loss_is_named():
    assert cause(History("node", "alive", 0.0, ())) == ""
    for status in ("failed", "left"):
        assert "a restart lost its observations" in cause(History("node", status, 0.0, ()))


def test_a_sentence_says_when_the_observer_was_unwell():
    text = sentence(Evidence(0.0, "dead", "peer", "127.0.0.2:7946", 2, 1.5, {}))
    assert text == (
        "peer declared it failed, received from 127.0.0.2:7946 (health score 2, this agent was running 1.5 s behind)"
    )


def test_a_finding_of_a_later_version_is_shown_and_names_stay_text():
    text = sentence(seen("novel", by="\x1b[2J{finding}"))
    assert text.startswith("novel, by ")
    assert text.endswith("{finding}")
    assert "\x1b" not in text
