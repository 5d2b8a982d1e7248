"""Kills child processes when their parent dies, even if they are suspended or stuck in C code.

    Guard.add(pid)       kill this child and its scripts when this process dies
    Guard.remove(pid)    stop tracking a child that has exited
    Guard.check()        repair the guard if it was killed; call this once a second

No method waits or raises an error: without a guard, processes that are not stuck still exit when their sockets close.
On Linux a guard does nothing, because each child asks the kernel to kill it when its parent dies
(`serfmp.system.children.end_with`).
"""

import sys

if sys.platform == "win32":
    from serfmp.system.windows.guard import Guard
else:
    from serfmp.system.posix.guard import Guard

__all__ = ["Guard"]
