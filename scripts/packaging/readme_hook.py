"""Adapts README.md to a package index when hatchling builds the package.

Relative links lead nowhere there. They become absolute links into the repository if `[project.urls]` in pyproject.toml
has its address as `Source`, otherwise text: the wheel installs the files in `share/doc/serfmp`.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

RELATIVE_PICTURE = re.compile(r"!\[[^]]*\]\((?!https?:)[^)]+\)\n*")
RELATIVE_LINK = re.compile(r"\[([^]]+)\]\((?!https?:|#)([^)]+)\)")


class ReadmeHook(MetadataHookInterface):
    """Sets `readme`."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Set the text for the package index."""
        source = metadata.get("urls", {}).get("Source", "").rstrip("/")

        def adapted(link: re.Match[str]) -> str:
            text, path = link.groups()
            if source:
                return f"[{text}]({source}/blob/HEAD/{path})"
            return path if text == path else f"{text} ({path})"

        readme = (Path(self.root) / "README.md").read_text(encoding="utf-8")
        readme = RELATIVE_LINK.sub(adapted, RELATIVE_PICTURE.sub("", readme))
        metadata["readme"] = {"content-type": "text/markdown", "text": readme}
