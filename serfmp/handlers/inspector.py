"""The process that imports a module before an agent starts or reloads, and reports its handlers.

`sys.argv[4]` is a `Request` in JSON. Standard input is a socket, to which the process writes a `Report` as
one line of JSON (both in `serfmp.agent.trial_import`).
If the import crashes or hangs, `faulthandler` writes a traceback there instead. What the module prints is discarded.
"""

from __future__ import annotations

import ast
import faulthandler
import json
import os
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any, Final

from serfmp.errors import suggestion
from serfmp.handlers.channel import take_socket
from serfmp.handlers.decorators import check_function
from serfmp.handlers.host import UPGRADED
from serfmp.handlers.loading import Code
from serfmp.handlers.mark_report import report_marks
from serfmp.handlers.tracebacks import describe_exception
from serfmp.system.children import end_with
from serfmp.wire.handler_protocol import VERSION

_DECORATORS: Final = ("on", "query", "rollout", "user_event", "key", "value", "service_change")


def run(version: int) -> int:
    """Import the requested module and report its handlers, then wait to be killed along with any subprocesses."""
    # An agent of another version has other arguments.
    request: dict[str, Any] = json.loads(sys.argv[4]) if version == VERSION else {"module": "", "seconds": 1.0}
    module = request["module"]
    sys.argv[:] = [module]
    end_with(os.getppid())
    channel = take_socket()
    faulthandler.enable(channel, all_threads=False)
    faulthandler.dump_traceback_later(request["seconds"], file=channel, exit=True)
    report: dict[str, object]
    try:
        report = _inspect(request) if version == VERSION else {"errors": [UPGRADED]}
    except BaseException as error:  # noqa: BLE001  also sys.exit()
        report = {"errors": [_describe(error, module)], "has_raised": True}
    faulthandler.cancel_dump_traceback_later()
    with os.fdopen(channel, "w", closefd=False) as file:
        file.write(json.dumps(report) + "\n")
    os.read(channel, 1)
    os._exit(0)


def _inspect(request: dict[str, Any]) -> dict[str, object]:
    name, functions = request["module"], request["functions"]
    code = Code(name, base=request["base"], search_path=request["search_path"])
    if request["reads_options"] and (options := _read_options(code.read_text())):
        return {"errors": [], "options": json.dumps(options, default=str)}
    module = code.load()
    errors = [error for function in functions if (error := _check(module, function))]
    if not request["is_search"]:
        return {"errors": errors}
    handlers = report_marks(name, module, code.declarations)
    return {"errors": errors, "handlers": handlers, "code": code.pack().hex(), "directory": code.directory}


def _read_options(text: bytes) -> dict[str, object]:
    """Return the literal `env`, `env_file` and `cwd` of the first decorator that sets any, without importing."""
    try:
        statements = ast.parse(text).body
    except (SyntaxError, ValueError):  # the import reports it
        return {}
    for statement in statements:
        for call in getattr(statement, "decorator_list", ()):
            name = ast.unparse(call.func).rpartition(".")[2] if isinstance(call, ast.Call) else ""
            options = {}
            for keyword in call.keywords if name in _DECORATORS or name.startswith("member_") else ():
                if keyword.arg in {"env", "env_file", "cwd"}:
                    with suppress(ValueError, TypeError):  # computed, so only the import shows it
                        options[keyword.arg] = ast.literal_eval(keyword.value)
            if options:
                return options
    return {}


def _check(module: ModuleType, function: str) -> str:
    """Return why a configured function cannot be used as a handler; empty if it can."""
    file = getattr(module, "__file__", None) or module.__name__
    if not hasattr(module, function):
        return f"{file}: function '{function}' not found{suggestion(function, vars(module))}"
    found = getattr(module, function)
    try:
        check_function(found)
    except TypeError as error:
        place = f"{code.co_filename}:{code.co_firstlineno}" if (code := getattr(found, "__code__", None)) else file
        return f"{place}: {function}: {error}"
    return ""


def _describe(error: BaseException, module: str) -> str:
    """Format an import failure as one message, with its file and line, and a hint for common mistakes."""
    places = [f"{frame.filename}:{frame.lineno}" for frame in describe_exception(error).stack]
    text = str(error)
    if isinstance(error, SyntaxError) and error.filename:
        places.append(f"{error.filename}:{error.lineno}")
        text = error.msg
    elif isinstance(error, ModuleNotFoundError):
        text += f"; set the module's 'interpreter' or 'path', or install it for {sys.executable}"
    elif isinstance(error, ImportError) and "relative import" in text:
        text += (
            "; specify a module inside a package as 'package.module', and set 'path' to the package's parent directory"
        )
    elif isinstance(error, OSError) and error.strerror and not places:
        return f"{module}: {error.strerror.lower()}"
    first, *others = places or [module]
    return f"{first}: {type(error).__name__}: {text}" + (f" (raised at {others[-1]})" if others else "")
