"""Runs users' commands. Only `Group.wait` waits for a command to exit.

A command and all processes that it starts are a `Group`: a process group and its descendants' groups, or a job object
on Windows. Exit codes are those of `subprocess`: -N means that signal N killed the process.

    spawner = Spawner(watch_exits(loop, on_exits))
    group = spawner.spawn(command, environment, (stdin, stdout, stderr))
    take_exit({group.pid: group})       # in `on_exits`, until it returns None

The descriptors of a command are the `script_end` of an `Input` or an `Output`, or come from `open_channel`. The caller
closes them after the start. Environment variables are bytes, which must be UTF-8 on Windows.

`LIMITS` has the resource limits that this system can set. `serfmp.system.commands` knows the syntax of commands, and
`serfmp.system.orphans` ends the scripts of a process that has died.
"""

import sys

if sys.platform == "win32":
    from serfmp.system.windows.pipes import Input, Output, open_channel
    from serfmp.system.windows.scripts import (
        LIMITS,
        Group,
        Spawner,
        own_nice,
        shares_terminal,
        start_detached,
        take_exit,
        watch_exits,
    )
else:
    from serfmp.system.posix.pipes import Input, Output, open_channel
    from serfmp.system.posix.scripts import (
        LIMITS,
        Group,
        Spawner,
        own_nice,
        shares_terminal,
        start_detached,
        take_exit,
        watch_exits,
    )

__all__ = [
    "LIMITS",
    "Group",
    "Input",
    "Output",
    "Spawner",
    "open_channel",
    "own_nice",
    "shares_terminal",
    "start_detached",
    "take_exit",
    "watch_exits",
]
