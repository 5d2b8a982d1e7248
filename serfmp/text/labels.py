"""Converts arbitrary names, such as node names, to valid DNS labels.

If a name needs more than lowercasing, a hash of the name is appended. Names can still collide, as `Web` and `web` do.
In that case, `web` keeps the label because it matches exactly, and `Web` gets a fallback from `second_label`.
"""

from __future__ import annotations

import re
import zlib
from typing import Final

LABEL_LIMIT: Final = 63
"""Maximum length of a label in the DNS."""


def zone_label(value: object) -> str:
    """Convert a value to a valid lower-case DNS label. A digest is appended if more than its case had to change."""
    text = str(value)
    label = re.sub(r"[^a-z0-9-]", "-", text.lower()).strip("-")
    if label == text.lower() and 0 < len(label) <= LABEL_LIMIT:
        return label
    suffix = label_digest(text)
    return f"{label[: LABEL_LIMIT - len(suffix) - 1].rstrip('-')}-{suffix}".lstrip("-")


def second_label(name: str, taken: str) -> str:
    """Return a fallback DNS label for `name`, whose preferred label `taken` is already in use."""
    return f"{taken[:54].rstrip('-')}-{label_digest(f'{name} {taken}')}"


def label_digest(text: str) -> str:
    """Return the CRC-32 of a string as eight hex digits."""
    return f"{zlib.crc32(text.encode(errors='surrogateescape')):08x}"
