"""The outputs of the log: standard output and standard error, files, and the log of the system.

`Output(descriptor)` is for a process that must never wait for the reader. The descriptor stays blocking, because it
may be shared with the shell. Once the reader has closed its end, output is silently discarded.
"""

import os
import sys
from typing import TYPE_CHECKING, Final

from serfmp.system import BACK_END

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    class _Output(Protocol):
        def offer(self, data: bytearray, /) -> int: ...
        def room_signal(self) -> tuple[int, int]: ...
        def wait(self, seconds: float, /) -> None: ...
        def finish(self, seconds: float, /) -> None: ...

    Output: Callable[[int], _Output]

if sys.platform == "linux" and BACK_END == "linux":
    from serfmp.system.linux.output import Output
else:
    from serfmp.system.threaded_output import Output

__all__ = ["Output"]

NEEDS_SYSLOG_CALL: Final = BACK_END == "posix"
"""Whether syslog must be written through `call_syslog`. Since macOS 12, the syslog daemon reads no socket."""


def call_syslog(identity: str, priority: int, text: str) -> None:
    """Write a line with the C library, which reports no errors. `priority` contains facility and severity."""
    if sys.platform != "win32":
        import syslog

        syslog.openlog(identity)
        syslog.syslog(priority, text.encode(errors="backslashreplace").decode())


def make_blocking(descriptor: int) -> None:
    """Put a descriptor into blocking mode, undoing `files.NONBLOCK`."""
    if sys.platform != "win32":
        os.set_blocking(descriptor, True)
