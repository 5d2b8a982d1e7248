"""The core runs without the features, and the table of features names what exists."""

import subprocess
import sys

import pytest

from serfmp import features
from serfmp.config.settings import AgentConfig
from serfmp.detector.part import DetectorPart
from serfmp.events.part import WorkerPart
from serfmp.io.rpc.cluster_commands import ClusterCommands
from serfmp.io.rpc.command_group import CommandGroup
from serfmp.io.rpc.commands import Commands
from serfmp.io.rpc.forwarded_commands import ForwardedCommands
from serfmp.model.definitions import NEEDS_REGISTRATION
from serfmp.model.events import EventKind
from serfmp.model.rpc_commands import COMMANDS
from serfmp.model.values import NEEDS_ORCHESTRATION
from tests.harness.agents import ROOT
from tests.project.test_imports import FEATURES, MODULES, is_within

HIDING = f"import sys; sys.modules.update(dict.fromkeys({sorted(FEATURES)}))\n"
"""After this, importing a module of a feature raises `ImportError`."""

HISTORY = """
from serfmp import features
from tests.simulator.histories import History
features.FEATURES = ()
print(History(1, nodes=5).run())
"""

WORKER = """
from serfmp import features
from serfmp.config.settings import AgentConfig
from tests.events.stage import Stage
features.FEATURES = ()
stage = Stage(AgentConfig(node="n", event_handlers=("user=echo ran $SERF_USER_EVENT",), log_level="DEBUG"))
stage.user_events("deploy")
print(*stage.until(lambda: stage.logged("ran deploy"), "the script has run"))
stage.close()
"""


def run(program):
    return subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.integration
def test_a_hidden_feature_cannot_be_imported():
    assert "ModuleNotFoundError" in run(HIDING + "import serfmp.values.limits").stderr


@pytest.mark.integration
def test_the_simulator_runs_a_history_with_faults_without_any_feature():
    done = run(HIDING + HISTORY)
    assert (done.stderr, "agreed after" in done.stdout) == ("", True)


@pytest.mark.integration
def test_a_worker_runs_a_script_without_any_feature():
    done = run(HIDING + WORKER)
    assert (done.stderr, "ran deploy" in done.stdout) == ("", True)


def test_each_part_in_the_table_has_the_base_class_of_its_process():
    config = AgentConfig(
        node="n", orchestration=True, registration=True, dns_addr="127.0.0.1:1", http_addr="127.0.0.1:2"
    )
    for base, kinds in (
        (DetectorPart, features.detector_parts(config)),
        (WorkerPart, features.worker_parts(config, 0, set(EventKind))),
        (CommandGroup, features.command_groups(config)),
    ):
        assert {issubclass(kind, base) for kind in kinds} == {True}
    modules = set(features.list_modules(config))
    assert {module for module in modules if module in MODULES and is_within(module, FEATURES)} == modules


def test_each_command_is_answered_or_refused_by_a_plain_agent():
    plain = [Commands, ClusterCommands, ForwardedCommands, *features.command_groups(AgentConfig(node="n"))]
    missing = [name for name in COMMANDS if not any(hasattr(kind, f"_do_{name.replace('-', '_')}") for kind in plain)]
    assert {features.find_refusal(name) for name in missing} == {NEEDS_ORCHESTRATION, NEEDS_REGISTRATION}


@pytest.mark.parametrize("feature", ["", "registration", "orchestration"])
def test_a_feature_with_a_part_in_the_worker_needs_no_handler_to_start_it(feature):
    config = AgentConfig(node="n", **{feature: True} if feature else {})
    assert features.needs_first_worker(config) is bool(feature)


@pytest.mark.parametrize(("index", "names"), [(0, ["LocalChecks", "ValueRuns", "RolloutWorker"]), (1, ["ValueRuns"])])
def test_only_the_first_worker_checks_and_takes_part_in_rollouts(index, names):
    kinds = features.worker_parts(AgentConfig(node="n", orchestration=True), index, {EventKind.USER})
    assert [kind.__name__ for kind in kinds] == names
