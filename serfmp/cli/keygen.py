"""`serfmp keygen`."""

from __future__ import annotations

import base64
import secrets

from serfmp.cli.flags import Options, command
from serfmp.cli.output import say


@command("keygen", Options, flags_first=True, examples=["serfmp keygen"])
def run(_options: Options, _words: list[str]) -> None:
    """Print a new key for gossip encryption: base64 of 32 random bytes."""
    say(base64.b64encode(secrets.token_bytes(32)).decode("ascii"))
