"""Builds the manual as a site that works offline. `scripts/build-manual` runs this module with the locked tools.

The pages are copied and adapted, so that the originals stay plain Markdown. The navigation follows docs/README.md.
A broken link or anchor fails the build.
"""

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Final, NamedTuple

from tests.manual.pages import PAGES, ROOT, list_headings, read_prose

BUILD: Final = ROOT / "build/manual"
SOURCE: Final = BUILD / "source"
DOWNLOADS: Final = ROOT / "build/manual-tools"
NOT_SEARCHED: Final = "---\nsearch: { exclude: true }\n---\n"


class Script(NamedTuple):
    """A file of an npm package, which the theme would otherwise load from a CDN."""

    package: str
    path: str
    sha256: str
    """Digest of the package's archive."""


VENDORED: Final = {
    "mermaid": Script(
        "@mermaid-js/tiny@12.4.0",
        "dist/mermaid.tiny.js",
        "3cdf7c097d6c27ff134023e2ee41289663f35382a1b5591295d82df43bcce97b",
    ),
    "iframe-worker": Script(
        "iframe-worker@1.0.4", "shim/index.js", "e8c5d12d87829c503afba01d67772ea9f4aba5b7ae57a0c98e1917711030efbb"
    ),
}


def write(name: str | Path, content: bytes) -> None:
    """Add a file to the site's sources."""
    (SOURCE / name).parent.mkdir(parents=True, exist_ok=True)
    (SOURCE / name).write_bytes(content)


def linked_files(page: Path, text: str) -> list[Path]:
    """Return the existing files that a part of a page links to, relative to the checkout."""
    paths = [(page.parent / name).resolve() for name in re.findall(r"\]\(([^)#:]+)[)#]", text)]
    return [path.relative_to(ROOT) for path in paths if path.is_file()]


def copy_page(page: Path) -> None:
    """Copy a page with the images and source files that it links to."""
    name, text = page.relative_to(ROOT), page.read_text(encoding="utf-8")
    # GitHub needs `\|` for a pipe in a table's code span. Python-Markdown would show the backslash.
    text = re.sub(r"(?m)^\|.*", lambda row: re.sub(r"`.+?`", lambda code: code[0].replace("\\|", "|"), row[0]), text)
    # A site has no directory listings.
    text = re.sub(r"\[([^]]+)\]\(([^)#:]+)\)", lambda link: link[1 if (page.parent / link[2]).is_dir() else 0], text)
    # The site cannot contain hidden directories, so .ci becomes ci.
    text = re.sub(r"(\]\((?:\.\./)*)\.(?=\w)", r"\1", text)
    if "```mermaid" in text:
        text += f'\n<script src="{"../" * (len(name.parts) - 1)}vendor/mermaid.js"></script>\n'
    is_for_contributors = "internals" in name.parts and not text.startswith("# Special cases")
    if is_for_contributors or name.stem == "CHANGELOG":  # they would crowd out the pages for operators
        text = NOT_SEARCHED + text
    write(name, text.encode())
    for linked in linked_files(page, read_prose(page)):
        if linked.suffix != ".md":
            write(str(linked).removeprefix("."), (ROOT / linked).read_bytes())


def vendor(name: str, script: Script) -> None:
    """Add a script and its license to the site. The package is downloaded once."""
    archive = DOWNLOADS / f"{script.sha256}.tgz"
    if not archive.exists():
        if shutil.which("npm") is None:
            sys.exit("The first build needs npm (Debian: apt-get install npm).")
        command = ["npm", "pack", "--loglevel=error", script.package]
        downloaded = DOWNLOADS / subprocess.check_output(command, cwd=DOWNLOADS, text=True).strip()
        if hashlib.sha256(downloaded.read_bytes()).hexdigest() != script.sha256:
            sys.exit(f"{downloaded} does not have the digest in VENDORED; check your npm mirror.")
        downloaded.rename(archive)
    with tarfile.open(archive) as files:
        for path, suffix in ((script.path, ".js"), ("LICENSE", "-license.txt")):
            if file := files.extractfile(f"package/{path}"):
                write(f"vendor/{name}{suffix}", file.read())


def navigation() -> list[object]:
    """Return a tab for each section of the index, with a group for each row of its table."""
    index = ROOT / "docs/README.md"
    tabs: list[object] = [{"Home": ["README.md", "docs/README.md", "CHANGELOG.md"]}]
    listed: set[Path] = set()
    for section in read_prose(index).split("\n## ")[1:]:
        title, *lines = section.splitlines()
        entries: list[object] = []
        for line in lines:
            paths = [path for path in linked_files(index, line) if path not in listed]
            listed.update(paths)
            pages = [{list_headings(ROOT / path)[0]: str(path)} for path in paths]
            entries += [{line.split("|")[1].strip(): pages}] if pages and line.startswith("|") else pages
        tabs.append({title: entries})
    return [*tabs, {"Troubleshooting": "docs/guides/troubleshooting.md"}]


def main() -> None:
    """Build the site, and print the path of its first page."""
    shutil.rmtree(BUILD, ignore_errors=True)
    for page in PAGES:
        copy_page(page)
    for name, script in VENDORED.items():
        vendor(name, script)
    write("tables.css", Path(__file__).with_name("tables.css").read_bytes())
    settings = Path(__file__).with_name("zensical.yml").read_text(encoding="utf-8")
    (BUILD / "mkdocs.yml").write_text(f"{settings}nav: {json.dumps(navigation())}\n", encoding="utf-8")
    if code := subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD):
        sys.exit(code)
    print(BUILD / "html/index.html")


if __name__ == "__main__":
    main()
