"""The program `serfmp`, also started as `python -m serfmp`.

The garbage collector is off until all modules are loaded (`serfmp.cli.main` enables it), because they create no
garbage. At the end the process exits without the cleanup of the interpreter, which takes longer than a short command.
"""

from __future__ import annotations

import gc

gc.disable()

import os  # noqa: E402  see the docstring
import sys  # noqa: E402
from typing import NoReturn  # noqa: E402

from serfmp.cli.title import hide_secrets, show_command_line  # noqa: E402


def program() -> NoReturn:
    """Run the command line of this process, and exit."""
    if sys.argv[1:] == ["--serve-task"]:  # no command for users: only serfmp-tasks@.service runs it
        _import_msgspec_alone()
        from serfmp.system.task_server import serve

        gc.freeze()
        gc.enable()
        serve()
        os._exit(0)
    if sys.argv[1:-1] == ["--check-task"]:  # likewise, for serfmp-task@.service
        from serfmp.system.task_server import check

        sys.exit(check(sys.argv[2]))
    if sys.argv[1:2] in (["agent"], ["render"]) or os.getpid() == 1:
        from serfmp.cli.signals import prepare_signals

        prepare_signals("".join(sys.argv[1:2]))
    if hide_secrets(sys.argv) != sys.argv:
        show_command_line()
    if sys.argv[1:2] == ["agent"]:
        _import_msgspec_alone()
    # Not earlier: during the import of click, signals would end an agent, and process lists would show secrets.
    from serfmp.cli.main import main

    code = main()
    try:
        sys.stderr.flush()
    finally:
        os._exit(code)


def _import_msgspec_alone() -> None:
    """Keep msgspec from loading `typing_extensions` if that is installed. `typing` has all that msgspec needs."""
    if "typing_extensions" in sys.modules:
        return
    sys.modules["typing_extensions"] = None  # type: ignore[assignment]  # None makes the import fail
    import msgspec  # noqa: F401

    del sys.modules["typing_extensions"]


if __name__ == "__main__":
    program()
