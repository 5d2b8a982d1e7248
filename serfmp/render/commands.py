"""Runs checks and reloads without waiting for them, so that one that hangs delays only its own group."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from typing import Final

from serfmp.model.template import AGENT_NICE, LOAD_ID
from serfmp.render.plan import ShellCommand

OUTPUT_LIMIT: Final = 2000
"""Maximum number of bytes that an error quotes from the output of a command."""

WITHHELD: Final = frozenset({"SERF_RPC_AUTH", AGENT_NICE, LOAD_ID})
"""Variables that commands do not get, because a daemon that they start would keep them."""


class RunningCommand:
    """A command in a session of its own. Raises `OSError` if it cannot be started.

    Its output goes to a file, because a service that the command starts may keep it open.
    """

    def __init__(self, command: ShellCommand) -> None:
        self._command = command
        self.deadline = time.monotonic() + command.timeout
        self._output = tempfile.TemporaryFile()  # noqa: SIM115  `end` closes it
        text, arguments = (with_argument(command.text), [command.path]) if command.path else (command.text, [])
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", text, "sh", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env={name: value for name, value in os.environ.items() if name not in WITHHELD},
            start_new_session=True,
            preexec_fn=_take_nice_of_agent if AGENT_NICE in os.environ else None,  # noqa: PLW1509  one thread
        )
        self.pid = self._process.pid

    def end(self, status: int | None) -> str:
        """Return why the command failed, or an empty text. Without the status of `waitpid`, kill it first."""
        if status is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        code = self._process.returncode = -signal.SIGKILL if status is None else os.waitstatus_to_exitcode(status)
        with self._output as output:
            size = os.fstat(output.fileno()).st_size
            text = os.pread(output.fileno(), OUTPUT_LIMIT, max(0, size - OUTPUT_LIMIT)).decode(errors="replace").strip()
        if not code:
            return ""
        failure = f"failed with exit code {code}" if code > 0 else f"was killed by signal {-code}"
        if status is None:
            failure = f"did not end within {self._command.timeout:g} s"
        return f"{failure} ({self._command.text.strip()})" + (f":\n{text}" if text else "")


def _take_nice_of_agent() -> None:
    with suppress(OSError, ValueError):
        os.setpriority(os.PRIO_PROCESS, 0, int(os.environ[AGENT_NICE]))


def with_argument(text: str) -> str:
    """Return a shell command with "$@" behind its last word, before any comments, semicolons and line ends."""
    end = position = 0
    quote = ""
    while position < len(text):
        character, is_word_start = text[position], not position or text[position - 1] in " \t\n;&|("
        position += 1
        if character == "\\" and quote != "'":
            position += 1
            end = end if text[position - 1 : position] in {"\n", ""} else position
        elif quote or character in "'\"":
            quote, end = ("" if character == quote else quote or character), position
        elif character == "#" and is_word_start:
            position = (text + "\n").index("\n", position)
        elif character not in " \t\r\n;":
            end = position
    return f'{text[:end]} "$@"'
