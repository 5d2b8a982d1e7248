"""Short names derived from long texts.

`hashlib` is not used, because it loads OpenSSL: 4 MB that an agent without encryption does not need. The names protect
nothing: users who create two texts with the same name only confuse their own agent.
"""

from __future__ import annotations

import zlib


def short_digest(data: bytes) -> str:
    """Return 12 hexadecimal digits that depend only on the data."""
    # Two CRCs, of the data and of its reverse: inputs that collide in one rarely collide in the other.
    return f"{zlib.crc32(data):08x}{zlib.crc32(data[::-1]):08x}"[:12]
