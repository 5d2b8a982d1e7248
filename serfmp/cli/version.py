"""`serfmp version`."""

from __future__ import annotations

import serfmp
from serfmp.cli.flags import Options, command
from serfmp.cli.output import say
from serfmp.model.core_config import SERF_PROTOCOL_MAX, SERF_PROTOCOL_MIN


@command("version", Options, flags_first=True, examples=["serfmp version"])
def run(_options: Options, _words: list[str]) -> None:
    """Print the version."""
    say(serfmp.__version__)
    say(f"Agent Protocol: {SERF_PROTOCOL_MAX} (Understands back to: {SERF_PROTOCOL_MIN})")
