"""The benchmark: the short form of each section, its tables, and how they get into the page."""

import json
import math
import subprocess
import sys

import pytest

from scripts.bench.__main__ import PAGE, list_sections, marker, update_page
from scripts.bench.table import Table
from tests.harness import needs_serf
from tests.harness.agents import ROOT


def run_bench(*words):
    command = [sys.executable, "-m", "scripts.bench", *map(str, words)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as bench:
        try:
            output, _ = bench.communicate(timeout=220)
        finally:
            bench.terminate()  # ends its agents, too
    return bench.returncode, output


@needs_serf
@pytest.mark.interop
@pytest.mark.parametrize("section", list_sections())
def test_the_short_form_of_a_section_has_figures(tmp_path, section):
    code, output = run_bench(section, "--short", "--json", tmp_path / "figures.json")
    assert code == 0, output
    result = json.loads((tmp_path / "figures.json").read_text())["sections"][section]
    if result["skipped"]:
        pytest.skip(result["skipped"])
    rows = [row for table in result["tables"] for row in table]
    assert any(value for row in rows for values in row["values"].values() for value in values), output
    assert [row["label"] for row in rows if row["label"] not in output] == []


def test_another_checkout_takes_the_place_of_serf(tmp_path):
    (tmp_path / "serfmp").mkdir()
    (tmp_path / "serfmp/__init__.py").touch()
    (tmp_path / "serfmp/__main__.py").write_text("raise SystemExit('the other checkout ran')")
    code, output = run_bench("acks", "--short", "--against", tmp_path)
    assert (code, "the other checkout ran" in output) == (1, True), output
    code, output = run_bench("acks", "--short", "--against", ROOT)
    assert (code, "| other checkout | ratio" in output) == (0, True), output


@pytest.mark.parametrize("words", [["acs"], ["--write", "--short"], ["--against", "docs"], ["--json", "none/file"]])
def test_a_mistake_is_rejected_before_anything_is_measured(words):
    code, output = run_bench(*words)
    assert (code, f"error: {words[0]}" in output.replace("no section is named ", "")) == (2, True), output


def test_a_table_shows_medians_and_judges_its_first_column():
    table = Table(["ours", "peer"])
    table.add("rate", "ours", 1500, 1000, 4000, at_least=2, times="peer")
    table.add("rate", "peer", 800)
    table.add("delay", "ours", 0.12345, at_most=1)
    table.add("delay", "peer", math.inf)
    assert table.to_markdown().splitlines() == [
        "|       | ours                | peer  | limit                  |",
        "| ----- | ------------------- | ----- | ---------------------- |",
        "| rate  | 1,500 (1,000–4,000) | 800   | ≥ 2 × peer, **missed** |",
        "| delay | 0.123               | never | ≤ 1                    |",
    ]
    assert table.missed == ["rate"]


def test_new_tables_replace_only_those_of_their_section():
    page = f"one\n{marker('a')}\ntwo\n{marker('b')}\nthree\n"
    for name, text in [("b", "old"), ("a", "old"), ("c", "C"), ("a", "A"), ("b", "B")]:
        page = update_page(page, name, text)
    visible = [line for line in page.splitlines() if line and not line.startswith("<!--")]
    assert visible == ["one", "A", "two", "B", "three", "## C", "C"]


def test_each_table_of_the_page_has_a_section():
    page = PAGE.read_text()
    assert sum(marker(name) in page for name in list_sections()) == page.count("\n<!-- bench: ") > 0
