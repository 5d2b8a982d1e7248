"""Ordinary operations stay as good as their recorded figures."""

import json
import math
import subprocess
import sys

import pytest

from serfmp.model.core_config import LAN
from tests.harness.tiers import release_except_every
from tests.simulator.comparison import CLUSTERS, RECORDED, Case, Row, measure_operation
from tests.simulator.operations import OPERATIONS
from tests.simulator.trial import Figures


@pytest.mark.long
@pytest.mark.parametrize("operation", release_except_every(5, OPERATIONS))
@pytest.mark.parametrize(
    ("profile", "size"), [CLUSTERS[0], pytest.param(*CLUSTERS[1], marks=pytest.mark.release)], ids=["lan", "wan"]
)
def test_no_operation_is_clearly_worse_than_recorded(operation, profile, size):
    row = measure_operation(Case(operation, profile, size))
    assert not row.find_worse(), row.text()


def test_each_operation_is_recorded_and_converges():
    lines = list(map(json.loads, RECORDED.read_text().splitlines()))
    assert [line[:3] for line in lines] == [Case(name, *cluster).key for name in OPERATIONS for cluster in CLUSTERS]
    assert all(map(math.isfinite, (figure for line in lines for figure in line[3:])))


@pytest.mark.release
def test_a_lost_zone_of_a_larger_cluster_is_found_soon():
    """Small clusters do not show whether neighboring names are probed one after another. Random order takes 23 s."""
    assert measure_operation(Case("a zone is lost", LAN, 48)).figures.seconds < 22


def test_more_packets_alone_make_a_row_worse():
    assert Row(Case("nothing happens", *CLUSTERS[0]), Figures(0, 0, 8)).find_worse() == ["packets"]


@pytest.mark.integration
def test_the_command_prints_json_and_names_the_operations_after_a_typo():
    command = [sys.executable, "-m", "tests.simulator", "-sizes", "4", "-json", "-operations"]
    lines = subprocess.run([*command, "one leaves"], capture_output=True, check=True).stdout.splitlines()
    assert [json.loads(line)[1:3] for line in lines] == [["lan", 4], ["wan", 4]]
    wrong = subprocess.run([*command, "one laeves"], capture_output=True, text=True, check=False)
    assert wrong.returncode == 2
    assert "one leaves" in wrong.stderr
