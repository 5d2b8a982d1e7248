"""The order and the deadlines of a shutdown (docs/internals/stopping.md), on a virtual clock."""

import pytest

from serfmp.agent.child_process import Process, ProcessState
from serfmp.agent.logs.log_hub import LogHub
from serfmp.agent.roles import ROLES
from serfmp.agent.shutdown import Shutdown
from serfmp.system.children import KILL
from tests.harness.virtual_time import START, VirtualTime

SCRIPT_GRACE = 30.0


class ScriptedProcess(Process):
    """A child that exits `delay` seconds after it is asked to, or never."""

    def __init__(self, role, agent):
        super().__init__(role, 0, 0, {})
        self._agent, self.state = agent, ProcessState.SERVING
        self.delay, self.is_killable, self.stop, self.stopped_at = 0.0, True, None, None

    def send(self, frame):
        if self.running:
            self.stop, self.stopped_at = frame, self._agent.now - START
            self._agent.steps.append(self.name)
            if self.delay is not None:
                self._agent.loop.call_later(self.delay, self._exit)

    def signal(self, number):
        assert number == KILL
        if self.is_killable:
            self._agent.loop.call_soon(self._exit)

    def _exit(self):
        self.state = ProcessState.ENDED
        self._agent.shutdown.advance()


class Agent(VirtualTime, LogHub):
    """The children and the log of a supervisor."""

    def __init__(self):
        VirtualTime.__init__(self)
        LogHub.__init__(self)
        self.steps, self.answers, self.is_disk_slow = [], True, False
        self.children = {role: ScriptedProcess(role, self) for role in ROLES}
        self.shutdown = Shutdown(self.loop, list(self.children.values()), self, self._ask, self._hand_over)

    def _ask(self, _name, request, on_answer):
        self.steps.append(type(request).__name__)
        if self.answers:
            self.loop.call_soon(lambda: on_answer(None, ""))

    def _hand_over(self, spare_time):
        self.now += spare_time + 3 if self.is_disk_slow else 0
        self.steps.append("handover")

    def end(self):
        self.steps.append("end of log")

    def stop(self, *, may_return=False):
        """Shut down, and return the seconds that it took."""
        self.run(lambda: self.shutdown.begin(SCRIPT_GRACE, may_return=may_return))
        self.advance(600)
        return self.exited_at - START

    @property
    def warnings(self):
        return [line.text for line in self.recent if line.level == "WARN"]


@pytest.fixture
def agent():
    return Agent()


@pytest.mark.parametrize("may_return", [False, True])
def test_rpc_and_handlers_stop_first_and_the_logger_last(agent, may_return):
    assert agent.stop(may_return=may_return) == 0
    assert agent.steps == [
        *["ShutdownRequest", "rpc", "mdns", "worker-0", "FlushRequest"],
        *["RestartRequest"] * may_return,
        *["gossip", "detector", "discovery", "handover", "end of log", "logger"],
    ]
    assert [line.text for line in agent.recent] == ["shutdown complete"]


@pytest.mark.parametrize(("answers", "waited"), [(True, 0), (False, 15)])
def test_a_restart_waits_for_the_workers_with_rpc_up_and_the_wait_counts_toward_the_grace(agent, answers, waited):
    agent.answers = answers
    agent.run(lambda: agent.shutdown.wind_down(lambda: agent.shutdown.begin(SCRIPT_GRACE, may_return=True)))
    agent.advance(600)
    assert agent.steps[:3] == ["FinishRuns", "ShutdownRequest", "rpc"]
    assert agent.children["rpc"].stopped_at == waited
    assert agent.children["worker"].stop.grace == SCRIPT_GRACE - waited


def test_gossip_and_discovery_serve_for_as_long_as_handlers_run(agent):
    children = agent.children
    children["worker"].delay, children["detector"].delay, agent.shutdown.has_left = 25, 2, True
    assert (agent.stop(), agent.warnings) == (27, [])
    assert [children[role].stopped_at for role in ("rpc", "gossip", "discovery", "logger")] == [0, 25, 25, 27]
    assert [children[role].stop.grace for role in ("worker", "rpc")] == [SCRIPT_GRACE, 1]
    assert children["detector"].stop.has_left


@pytest.mark.parametrize(
    ("role", "seconds"), [("worker", SCRIPT_GRACE + 17), ("rpc", SCRIPT_GRACE + 17), ("detector", 9), ("logger", 9)]
)
@pytest.mark.parametrize("is_killable", [True, False])
def test_a_process_that_hangs_is_killed_at_its_deadline(agent, role, seconds, is_killable):
    hung = agent.children[role]
    hung.delay, hung.is_killable = None, is_killable
    assert agent.stop() == (seconds if is_killable else seconds + 1)
    assert f"{hung.name} did not stop within {seconds:.0f} s and was killed" in agent.warnings


def test_the_handover_may_use_the_time_that_earlier_steps_have_left_and_the_logger_survives_it(agent):
    agent.is_disk_slow, agent.children["worker"].delay, agent.children["logger"].delay = True, 5, 0.5
    assert (agent.stop(), agent.warnings) == (SCRIPT_GRACE + 17 + 3 + 0.5, [])


def test_a_detector_that_does_not_answer_delays_the_stop_by_four_seconds(agent):
    agent.answers = False
    assert (agent.stop(may_return=True), agent.warnings) == (4, [])


def test_a_detector_that_has_exited_is_not_awaited(agent):
    agent.answers, agent.children["detector"].state = False, ProcessState.ENDED
    assert agent.stop(may_return=True) == 0


def test_only_a_process_that_has_finished_but_cannot_exit_is_left_behind(agent):
    agent.children["worker"].delay = None
    for role in ("rpc", "worker"):
        agent.shutdown.expect_exit(agent.children[role])
    assert (agent.stop(), agent.warnings) == (1, ["worker-0 has stopped but cannot exit; its disk may be hanging"])
