"""Standard output and standard error for a process that must never wait for their reader.

`Output(descriptor)` has `offer(data)`, `room_signal()`, `wait(seconds)` and `finish(seconds)`. The descriptor stays
blocking, because it may be shared with the shell. If its reader has gone, all data are taken and discarded.
"""

import sys

from serfmp.system import BACK_END

if sys.platform == "linux" and BACK_END == "linux":
    from serfmp.system.linux.output import Output
else:
    from serfmp.system.threaded_output import Output

__all__ = ["Output"]
