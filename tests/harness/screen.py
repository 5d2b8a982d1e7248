"""Runs a command of serfmp on a pseudo-terminal, and returns what a person would see."""

import os
import re
import select
import signal
import subprocess
import termios
from collections.abc import Mapping, Sequence
from contextlib import suppress

from tests.harness.commands import LIMIT_S, ROOT, SERFMP


def run_on_terminal(words: Sequence[str], columns: int, env: Mapping[str, str], until: str = "") -> str:
    """Return stdout and stderr, with their escape sequences. With `until`, press Ctrl-C when that text appears."""
    screen, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24 if columns else 0, columns))
    ignored = ("SERF_", "COLUMNS", "LINES", "NO_COLOR")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
    streams = {"stdin": subprocess.DEVNULL, "stdout": terminal, "stderr": terminal}
    process = subprocess.Popen([*SERFMP, *words], cwd=ROOT, env={**inherited, "TERM": "xterm", **env}, **streams)
    os.close(terminal)
    shown, is_interrupted = b"", False
    try:
        with suppress(OSError):  # Linux reports the end of the output as an error
            while select.select([screen], [], [], LIMIT_S)[0] and (data := os.read(screen, 65536)):
                shown += data
                if until and not is_interrupted and until.encode() in shown:
                    is_interrupted = True
                    process.send_signal(signal.SIGINT)
        process.wait(LIMIT_S)
    except subprocess.TimeoutExpired as error:
        error.add_note(f"SIGINT was {'sent' if is_interrupted else 'not sent'}. The screen showed:")
        error.add_note(shown.decode(errors="replace").replace("\r", ""))
        raise
    finally:
        process.kill()
        process.wait()
        os.close(screen)
    return shown.decode().replace("\r", "")


def without_escapes(text: str) -> str:
    """Return a text without colors and cursor movements. A status line that is redrawn becomes several lines."""
    return re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", re.sub(r"(?m)(?<=.)\x1b\[K$|(?<=[^\nlh])\x1b\[K", "\n", text))
