"""The benchmark: the short form of each section, and its tables in the page."""

import json
import re
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

SOURCES = {path.stem: path.read_text() for path in sorted((ROOT / "scripts/bench").glob("*.py"))}
SECTIONS = [name for name, source in SOURCES.items() if "\ndef measure(" in source]
IN_CI = {"acks", "start"}
"""A sample for each submission. The short forms of the others would take three minutes together."""
SHORT_FORMS = [pytest.param(name, marks=[pytest.mark.release] * (name not in IN_CI)) for name in SECTIONS]


def run_bench(*words, timeout_s=220):
    command = [sys.executable, "-m", "scripts.bench", *map(str, words)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as bench:
        try:
            output, _ = bench.communicate(timeout=timeout_s)
        finally:
            bench.terminate()  # ends its agents, too
    return bench.returncode, output


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.interop
@pytest.mark.parametrize("section", SHORT_FORMS)
def test_the_short_form_of_a_section_has_figures(tmp_path, section):
    code, output = run_bench(section, "--short", "--json", tmp_path / "figures.json")
    assert code == 0, output
    result = json.loads((tmp_path / "figures.json").read_text())["sections"][section]
    if result["skipped"]:
        pytest.skip(result["skipped"])
    rows = [row for table in result["tables"] for row in table]
    assert any(value for row in rows for values in row["values"].values() for value in values), output
    assert [row["label"] for row in rows if row["label"] not in output] == []


@pytest.mark.integration
@pytest.mark.long
def test_another_checkout_takes_the_place_of_serf(tmp_path):
    (tmp_path / "serfmp").mkdir()
    (tmp_path / "serfmp/__init__.py").touch()
    (tmp_path / "serfmp/__main__.py").write_text("raise SystemExit('the other checkout ran')")
    code, output = run_bench("acks", "--short", "--against", tmp_path)
    assert (code, "the other checkout ran" in output) == (1, True), output
    code, output = run_bench("acks", "--short", "--against", ROOT)
    assert (code, "| other checkout | ratio" in output) == (0, True), output


@pytest.mark.integration
@pytest.mark.parametrize("words", [["acs"], ["--write", "--short"], ["--against", "docs"], ["--json", "none/file"]])
def test_a_mistake_is_rejected_before_anything_is_measured(words):
    code, output = run_bench(*words)
    assert (code, f"error: {words[0]}" in output.replace("no section is named ", "")) == (2, True), output


@pytest.mark.integration
def test_a_section_with_peers_says_what_to_install(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    code, output = run_bench("peers")
    assert (code, "apt-get install golang-go" in output) == (0, True), output


def test_each_table_of_the_page_has_a_section():
    tables = re.findall(r"^<!-- bench: (.*) -->", (ROOT / "docs/internals/performance.md").read_text(), re.MULTILINE)
    assert sorted(tables) == sorted(set(tables) & set(SECTIONS)) != []


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.release
@pytest.mark.quiet
@pytest.mark.timeout(1000)
def test_a_full_agent_lives_through_a_day_among_10000_members_without_a_stall():
    code, output = run_bench("large_agent", timeout_s=900)
    if "skipped: " in output:
        pytest.skip(output.rpartition("skipped: ")[2])
    assert code == 0, output
