"""Which questions a real agent answers in each state of its view, and which get an error."""

import dns.rcode
import pytest

from tests.harness import eventually
from tests.harness.discovery import DEADLINE_S, Directory, ask_dns

pytestmark = pytest.mark.integration

OWN = {"svc.sick": "80:down", "svc.well": "81"}

ANSWERED_WHEN = {
    "/members": {"current", "new", "cut-off"},
    "/v1/catalog/services": {"current", "new", "cut-off", "joining with lists"},
    "/v1/catalog/node/unknown": {"current", "cut-off"},
    "/services/unknown": {"current", "cut-off"},
    "/v1/health/service/unknown": {"current", "cut-off"},
    "/v1/health/service/sick?passing": {"current", "new"},
    "/v1/health/service/well?tag=unknown": {"current", "new", "cut-off"},
    "unknown.service.serf": {"current"},
    "unknown.node.serf": {"current"},
    "sick.service.serf": {"current", "new"},
    "well.service.serf": {"current", "new", "cut-off", "joining", "joining with lists"},
}


def await_answers(directory, state):
    def is_answered(question):
        if question.startswith("/"):
            return directory.get(question).status != 503
        return ask_dns(directory.dns, question).rcode() != dns.rcode.SERVFAIL

    def check():
        assert [one for one, states in ANSWERED_WHEN.items() if is_answered(one) != (state in states)] == []
        return True

    eventually(check, DEADLINE_S, f"the answers of the state {state}", ignoring=(AssertionError,))


def test_an_agent_gives_only_the_answers_for_which_it_has_evidence(launch, loopback, tmp_path):
    extra = [f"-state-dir={tmp_path}/state"]
    first = Directory(launch.serfmp, loopback, "one", tags=OWN, extra=extra)
    await_answers(first, "new")
    peer = Directory(launch.serfmp, loopback, "two", tags=OWN, extra=[f"-retry-join={loopback.endpoint()}"])
    await_answers(peer, "joining")
    peer.agent.join(first.agent)
    await_answers(first, "current")
    eventually((tmp_path / "state/last-lists").exists, DEADLINE_S, "the stored members")
    peer.agent.kill()
    await_answers(first, "cut-off")
    first.agent.kill()
    first.agent.wait_exit(DEADLINE_S)
    await_answers(Directory(launch.serfmp, loopback, "one", tags=OWN, extra=extra), "joining with lists")
