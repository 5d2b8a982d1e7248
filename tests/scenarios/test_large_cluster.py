"""The cheap large cluster, and the command that makes the sizing table from it."""

import json
import math
import subprocess
import sys
from xml.etree import ElementTree as ET

import pytest

from serfmp.model.members import MemberStatus
from tests.harness.agents import ROOT
from tests.simulator.large_cluster import LargeCluster
from tests.simulator.sizing import Sizing


def run_sizing(*words):
    command = [sys.executable, "-m", "scripts.sizing", *map(str, words)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def list_members(host):
    return sorted((row.name, row.data, row.versions, row.status) for row in host.running_core.serf.members)


@pytest.mark.long
def test_a_cluster_that_starts_formed_behaves_like_one_that_formed_by_joins():
    formed, joined = (Sizing(LargeCluster(0, 20, by_joins=by_joins)) for by_joins in (False, True))
    assert [*map(list_members, formed.cluster.running)] == [*map(list_members, joined.cluster.running)]
    for sizing in (formed, joined):
        for step in (sizing.idle, sizing.load, sizing.lose_zone):
            sizing.run(step)
    for name, tolerance in [
        ("idle packets", 0.03),
        ("idle packet bytes", 0.03),
        ("idle stream bytes", 0.1),
        ("load packets", 0.05),
        ("load packet bytes", 0.05),
        ("lost zone", 0.3),
    ]:
        assert formed.figures[name] == pytest.approx(joined.figures[name], rel=tolerance), name


@pytest.mark.long
def test_the_members_of_a_formed_cluster_exchange_state_at_different_times():
    cluster, counts = LargeCluster(0, 60), []
    cluster.run(cluster.exchange_interval)  # at its start, each member also tests its own port
    for _ in range(4):
        before = cluster.counters["connections"]
        cluster.run(cluster.exchange_interval / 4)
        counts.append(cluster.counters["connections"] - before)
    # Each exchange begins with a ping on a connection of its own.
    assert counts == pytest.approx([2 * 60 / 4] * 4, abs=4)


def test_a_fact_is_known_only_when_the_last_member_has_it():
    cluster = LargeCluster(0, 10)
    last, *others = cluster.hosts
    cluster.network.partition([last], others)
    cluster.expect("deploy")
    cluster.send_event(cluster.hosts[others[0]], "deploy")
    assert cluster.wait(2.0) == math.inf


def test_a_running_member_that_is_shown_as_failed_is_counted():
    cluster = LargeCluster(0, 10)
    last, *others = cluster.hosts
    cluster.network.partition([last], others)
    cluster.run(12.0)
    assert all(cluster.hosts[name].statuses()[last] is MemberStatus.FAILED for name in others)
    assert cluster.counters["false failures"] >= len(others)


@pytest.mark.integration
@pytest.mark.long
def test_the_short_form_gives_table_json_and_plot(tmp_path):
    done = run_sizing("--short", "--json", tmp_path / "figures.json", "--plot", tmp_path / "plot.svg")
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((tmp_path / "figures.json").read_text())
    calculated = result["calculated"]["10000"]
    assert done.stdout.count("\n|") >= len(calculated) > 0
    for name, figure in calculated.items():
        assert min(figure, *result["simulated"]["16"][name]) > 0, name
    plot = ET.parse(tmp_path / "plot.svg")
    assert {"16", "10,000", "lost zone"} <= {text.text for text in plot.findall(".//{*}text")}


@pytest.mark.integration
@pytest.mark.parametrize("words", [["--write", "--short"], ["--json", "none/file"], ["--plot", "docs"]])
def test_a_mistake_is_rejected_before_anything_is_simulated(words):
    done = run_sizing(*words)
    assert (done.returncode, words[0] in done.stderr.partition("error:")[2]) == (2, True), done.stderr
