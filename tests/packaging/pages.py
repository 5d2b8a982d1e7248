"""The commands in the pages about installation and the service."""

import re
import textwrap

from tests.manual.pages import ROOT


def find_block(page: str, start: str) -> str:
    """Return the one block of commands in a page below docs/ that begins with `start`."""
    text = (ROOT / "docs" / page).read_text()
    found = re.findall(r"^```sh\n((?s:.*?))^```|((?:^ {4}.*\n)+)", text, re.MULTILINE)
    blocks = [fenced or textwrap.dedent(indented) for fenced, indented in found]
    (block,) = [block for block in blocks if block.startswith(start)]
    return block
