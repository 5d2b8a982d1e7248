"""Links between pages, and references from code to pages, lead to something that exists."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.manual.pages import PAGES, ROOT, list_anchors, list_headings, read_prose

SOURCES = sorted(path for folder in ("serfmp", "tests", "scripts") for path in (ROOT / folder).rglob("*.py"))
REFERENCE = re.compile(r"\bdocs/[\w/-]+\.md(?:, ([A-Z`][^\n]*))?")


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_links_lead_to_existing_files_and_sections(page: Path) -> None:
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", read_prose(page)):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        linked = (page.parent / name).resolve() if name else page
        if not linked.exists() or (anchor and anchor not in list_anchors(linked)):
            broken.append(target)
    assert broken == []


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_links_to_code_name_what_the_module_defines(page: Path) -> None:
    missing = []
    for name, target in re.findall(r"\[`([\w.]+)`\]\(([^)\s]+\.py)\)", read_prose(page)):
        linked = (page.parent / target).resolve()
        last = name.rpartition(".")[2]
        defined = rf"^\s*(?:async )?(?:def|class) {last}\b|^{last}\b.*="
        if name not in {linked.name, target.lstrip("./")} and not re.search(defined, linked.read_text(), re.MULTILINE):
            missing.append(f"{name} in {target}")
    assert missing == []


def test_pages_and_sections_named_in_the_code_exist() -> None:
    broken = []
    for source in SOURCES:
        # A reference may continue on the next line of a docstring or comment.
        text = re.sub(r"\s*\n\s*(?:# ?)?", " ", source.read_text(encoding="utf-8"))
        for found in REFERENCE.finditer(text):
            page = ROOT / found[0].partition(",")[0]
            if not page.exists():
                broken.append(f"{relative(source)}: {page.name}")
            elif found[1] and not found[1].replace("`", "").lower().startswith(
                tuple(title.lower() for title in list_headings(page))
            ):
                broken.append(f"{relative(source)}: {found[0][:80]}")
    assert broken == []


def test_test_vectors_named_in_the_protocol_exist() -> None:
    known = set()
    for file in ("messages", "hostile", "lzw"):
        vectors = json.loads((ROOT / f"tests/data/vectors/{file}.json").read_text(encoding="utf-8"))["vectors"]
        known |= {vector["name"] for vector in vectors}
    text = (ROOT / "docs/internals/protocol/wire.md").read_text(encoding="utf-8")
    named = {
        name for found in re.findall(r"`((?:\[[\w-]+\]\s*)+)`", text) for name in re.findall(r"\[([\w-]+)\]", found)
    }
    assert len(named) > 50
    assert named - known == set()


def test_recorded_runs_that_differ_are_explained_by_the_list_of_differences() -> None:
    rows = re.findall(
        r"^\| (.+?) \|", (ROOT / "docs/internals/differences.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    reasons = re.findall(r'"deviations: ([^";]+)', (ROOT / "tests/cli/deviations.py").read_text(encoding="utf-8"))
    assert {reason for reason in reasons if not any(row.lower().startswith(reason.lower()) for row in rows)} == set()


def test_the_index_lists_every_page() -> None:
    """The pages of the protocol have an index of their own."""
    listed = set()
    for index in (ROOT / "docs/README.md", ROOT / "docs/internals/protocol/README.md"):
        listed |= {(index.parent / name).resolve() for name in re.findall(r"\]\(([^)#]+)", read_prose(index))}
    pages = {*ROOT.glob("docs/*/**/*.md"), *ROOT.glob("examples/*/README.md")}
    assert sorted(map(relative, pages - listed)) == []


def test_pages_for_users_do_not_link_into_the_internals() -> None:
    """Only the lists for contributors in the README and the index do."""
    pages = [page for page in PAGES if "internals/" not in relative(page) and page.name != "CONTRIBUTING.md"]
    texts = {relative(page): read_prose(page) for page in pages}
    texts["README.md"] = texts["README.md"].partition("- Contribute:")[0]
    texts["docs/README.md"] = texts["docs/README.md"].partition("## Internals")[0]
    assert [name for name, text in texts.items() if re.search(r"\]\([^)]*\binternals/", text)] == []
