"""Waits for the last process of a stopped run, so that the next run does not overlap with its cleanup.

A process that has received SIGKILL runs no further code, but may hang in the kernel or stay a zombie, so the wait for
it has a limit. The wait for a process that the agent may not signal, as under `sudo`, has none: it is still at work.
"""

from collections.abc import Callable
from typing import Final, Protocol

from serfmp.process.loop import Loop

END_POLL: Final = 0.02
"""Seconds between two checks whether the processes have exited."""

KILLED_WAIT: Final = 1.0
"""Maximum seconds for which a run waits for processes that have received SIGKILL."""


class Processes(Protocol):
    """The processes of a stopped run."""

    def exists(self) -> bool:
        """Return whether any process is left."""

    def is_protected(self) -> bool:
        """Return whether a process is left that the agent may not signal."""


def await_end(
    loop: Loop, processes: Processes, grace: float, warn: Callable[[str], None], on_gone: Callable[[], None]
) -> None:
    """Call `on_gone` after the last process, but not before returning. The caller kills them after `grace` seconds.

    The text for `warn` follows the name of the run.
    """
    give_up_at = loop.clock() + grace + KILLED_WAIT
    has_warned = False

    def poll() -> None:
        nonlocal has_warned
        if not processes.exists():
            on_gone()
        elif loop.clock() < give_up_at:
            loop.call_later(END_POLL, poll)
        elif processes.is_protected():
            if not has_warned:
                warn("has processes that the agent may not kill, as under sudo; the run ends when they exit")
            has_warned = True
            loop.call_later(KILLED_WAIT, poll)
        else:
            on_gone()

    loop.call_later(END_POLL, poll)
