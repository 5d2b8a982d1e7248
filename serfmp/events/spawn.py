"""Starts the processes of scripts with `posix_spawn`: what they inherit, and their resource limits.

The process leads a group of its own in the agent's session. A session of its own would cancel the nice value where the
kernel groups processes by session.

No signal is blocked or ignored in it, and only descriptors 0, 1 and 2 are open.

A list, or a line that is only a program and its arguments, runs without a shell, which halves the time of the start
(`serfmp.events.command`). If that fails, the shell runs it after all, because users know its error messages.

Resource limits and the working directory are set by shell built-ins before the script's first word, on the same line,
so that `$0`, `$$` and line numbers stay as they are. A separate launcher would take 570 µs. Commands that need no shell
are executed by such a shell in its place.

Scripts inherit the OOM score of the worker, so it has that of scripts from the first start of a loop iteration until
`restore_oom_score`. That takes 2 µs; setting it in the shell would take 80 µs.
"""

from __future__ import annotations

import errno
import os
import shlex
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from serfmp.events.command import CACHE_TIME, find_program, find_recently, plain_words
from serfmp.events.environment import encode_text
from serfmp.model.run_policy import NO_LIMITS, Limits
from serfmp.system.host import OOM_SCORE_FILE, Limit, hard_limit

SHELL: Final = "/bin/sh"
_SHELL: Final = os.fsencode(SHELL)

SCRIPT_OOM_SCORE: Final = 500
"""Increment to the agent's OOM score: when memory runs out, scripts are killed first."""

OOM_SCORE_MAX: Final = 1000

SHORTAGES: Final = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""Errors of a start that are caused by the host, not by the script."""

NOT_EXECUTED: Final = 126
"""Exit code if a limit or the working directory cannot be set."""

CPU_MARGIN_S: Final = 1
"""Seconds of processor time between SIGXCPU, which shows the reason, and SIGKILL, which cannot be ignored."""

_KIB: Final = 1024
_ALL_SIGNALS: Final = frozenset(signal.valid_signals()) - {signal.SIGKILL, signal.SIGSTOP}


class Spawner:
    """Starts commands. Each process needs its own instance."""

    def __init__(self) -> None:
        try:
            self._oom_file = os.open(OOM_SCORE_FILE, os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            self._oom_file = -1
        self._own_score = b""
        """The OOM score of the worker, while it has that of scripts."""
        self.null_device = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        """Descriptor for scripts without input."""

    def spawn(
        self,
        command: str | Sequence[str],
        environment: dict[bytes, bytes],
        descriptors: tuple[int, int, int],
        *,
        limits: Limits = NO_LIMITS,
        directory: str = "",
        raises_oom_score: bool = True,
    ) -> int:
        """Start a command with these descriptors as 0, 1 and 2. Return its process ID, which is also its group's.

        The caller must call `restore_oom_score` after its last start. Raise `OSError`, whose `filename` is the program
        or directory that caused it, or `ValueError` for text with a NUL byte.
        """
        if directory and not Path(directory).is_dir():
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), directory)
        if raises_oom_score:
            self._raise_oom_score()
        else:
            self.restore_oom_score()
        prelude = _prelude(limits, directory) if directory or limits != NO_LIMITS else b""
        found = self._without_shell(command, environment, directory)
        if found is None:
            return _start(SHELL, [_SHELL, b"-c", prelude + encode_text(str(command))], environment, descriptors)
        program, arguments = found
        if not prelude:
            try:
                return _start(program, arguments, environment, descriptors)
            except OSError as error:
                if error.errno in SHORTAGES:
                    raise
        return _start(SHELL, [_SHELL, b"-c", prelude + b'exec "$@"', b"sh", *arguments], environment, descriptors)

    def restore_oom_score(self) -> None:
        """Give the worker its own OOM score again."""
        if self._own_score:
            try:
                os.pwrite(self._oom_file, self._own_score, 0)
            except OSError:  # it keeps the score of scripts, which must not be raised again
                os.close(self._oom_file)
                self._oom_file = -1
            self._own_score = b""

    def _without_shell(
        self, command: str | Sequence[str], environment: dict[bytes, bytes], directory: str
    ) -> tuple[str, list[bytes]] | None:
        """Return the path of the program and all words of the command, or None if it needs a shell."""
        words = plain_words(command) if isinstance(command, str) else command
        if words is None:
            return None
        try:
            path = environment.get(b"PATH", b"")
            if directory:
                place = find_program(words[0], path, directory)
            else:
                place = find_recently(words[0], path, int(time.monotonic() / CACHE_TIME))
        except OSError:
            if isinstance(command, str):
                return None
            raise
        return place, [encode_text(word) for word in words]

    def _raise_oom_score(self) -> None:
        """Give the worker the OOM score of scripts."""
        if self._oom_file < 0 or self._own_score:
            return
        try:
            own = os.pread(self._oom_file, 16, 0)
            os.pwrite(self._oom_file, b"%d" % min(int(own) + SCRIPT_OOM_SCORE, OOM_SCORE_MAX), 0)
        except (OSError, ValueError):  # a container may forbid it
            return
        self._own_score = own


def _start(
    program: str, arguments: list[bytes], environment: dict[bytes, bytes], descriptors: tuple[int, int, int]
) -> int:
    stdin, stdout, stderr = descriptors
    return os.posix_spawn(
        program,
        arguments,
        environment,
        file_actions=(
            (os.POSIX_SPAWN_DUP2, stdin, 0),
            (os.POSIX_SPAWN_DUP2, stdout, 1),
            (os.POSIX_SPAWN_DUP2, stderr, 2),
        ),
        setpgroup=0,
        setsigmask=(),
        setsigdef=_ALL_SIGNALS,
    )


def _prelude(limits: Limits, directory: str) -> bytes:
    steps = []
    if directory:
        steps.append(f"cd {_word(directory)}")
    if limits.open_files:
        steps.append(f"ulimit -n {_allowed(limits.open_files, 'open_files')}")
    if limits.cpu_seconds:
        steps.append(f"ulimit -S -t {_allowed(limits.cpu_seconds, 'cpu_seconds')}")
        steps.append(f"ulimit -H -t {_allowed(limits.cpu_seconds + CPU_MARGIN_S, 'cpu_seconds')}")
    if limits.address_space:
        steps.append(f"ulimit -v {max(1, _allowed(limits.address_space, 'address_space') // _KIB)}")
    return encode_text(f"{{ {' && '.join(steps)}; }} || exit {NOT_EXECUTED};" if steps else "")


def _word(directory: str) -> str:
    """Return a directory as a word for `cd`, which must not take it for an option."""
    return shlex.quote(directory if directory.startswith("/") else f"./{directory}")


def _allowed(value: int, kind: Limit) -> int:
    """Return a limit, lowered to the agent's own."""
    hard = hard_limit(kind)
    return value if hard is None else min(value, hard)
