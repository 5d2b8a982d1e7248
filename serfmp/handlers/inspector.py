"""The process that imports a module before an agent starts or reloads, and reports its handlers.

Its arguments after the usual ones are the seconds that the import may take, the module, and the functions that the
configuration names. Standard input is a socket, to which it writes one line of JSON (`serfmp.agent.python_modules`).
If the import crashes or hangs, `faulthandler` writes the place there instead. What the module prints is discarded.
"""

from __future__ import annotations

import faulthandler
import json
import os
import sys
from typing import TYPE_CHECKING

from serfmp.handlers.decorators import check_function
from serfmp.handlers.host import UPGRADED, take_socket
from serfmp.handlers.loading import Code, describe_exception
from serfmp.handlers.mark_report import report_marks
from serfmp.system.children import end_with
from serfmp.wire.host_protocol import VERSION

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType


def run(version: int) -> int:
    """Write the report, and wait to be killed together with the processes that the import has started."""
    seconds, module, *functions = sys.argv[4:]
    sys.argv[:] = [module]
    end_with(os.getppid())
    channel = take_socket()
    faulthandler.enable(channel, all_threads=False)
    faulthandler.dump_traceback_later(float(seconds), file=channel, exit=True)
    report: dict[str, object]
    try:
        report = _inspect(module, functions) if version == VERSION else {"errors": [UPGRADED]}
    except BaseException as error:  # noqa: BLE001  also sys.exit()
        report = {"errors": [_describe(error, module)]}
    faulthandler.cancel_dump_traceback_later()
    with os.fdopen(channel, "w", closefd=False) as file:
        file.write(json.dumps(report) + "\n")
    os.read(channel, 1)
    os._exit(0)


def _inspect(name: str, functions: Sequence[str]) -> dict[str, object]:
    code = Code(name)
    module = code.load()
    errors = [error for function in functions if (error := _check(module, function))]
    handlers = report_marks(name, module, code.declarations)
    return {"errors": errors, "handlers": handlers, "code": code.pack().hex()}


def _check(module: ModuleType, function: str) -> str:
    """Return why a function that the configuration names is no handler; empty if it is one."""
    file = getattr(module, "__file__", None) or module.__name__
    if not hasattr(module, function):
        from serfmp.errors import suggestion

        return f"{file}: there is no function '{function}'{suggestion(function, vars(module))}"
    found = getattr(module, function)
    try:
        check_function(found)
    except TypeError as error:
        place = f"{code.co_filename}:{code.co_firstlineno}" if (code := getattr(found, "__code__", None)) else file
        return f"{place}: {function}: {error}"
    return ""


def _describe(error: BaseException, module: str) -> str:
    """Return an exception with its place, and the lines through which the import came there."""
    places = [f"{frame.filename}:{frame.lineno}" for frame in describe_exception(error).stack]
    text = str(error)
    if isinstance(error, SyntaxError) and error.filename:
        places.append(f"{error.filename}:{error.lineno}")
        text = error.msg
    elif isinstance(error, ModuleNotFoundError):
        text += f"; install it for {sys.executable}, or add its directory to PYTHONPATH"
    elif isinstance(error, OSError) and error.strerror and not places:
        return f"{module}: {error.strerror.lower()}"
    first, *others = places or [module]
    return f"{first}: {type(error).__name__}: {text}" + (f" (raised at {others[-1]})" if others else "")
