"""Explains the failure of a script that was saved on Windows, for which the shell says only "not found".

The explanation becomes part of the failure reason, which query senders see, so it contains no path.
"""

from __future__ import annotations

import codecs
import os
import re
from typing import Final

from serfmp.events.handlers.results import Result
from serfmp.model.handler_specs import HandlerSpec
from serfmp.system.commands import find_program, own_environment

_LINE_ENDS: Final = "the script has Windows (CR LF) line endings; convert them to LF"
_MARK: Final = "the script begins with a byte order mark; save it as UTF-8 without one"

_COMPLAINT: Final = rb"\r: (?:command )?not found|\r: invalid option|Illegal \w+:? .*\r|\$'.*\\r'|\\r\W+: No such file"
"""What dash, bash and env print about a word that ends in CR."""

_PROGRAM: Final = r"""\s*(?:(?:exec|\w+=\S*)\s+)*["']?([^\s"';&|<>]*)"""

_FIRST_LINE_SIZE: Final = 256


def explain_output(result: Result) -> str:
    """Return an explanation if a failed script's output points to CR LF endings or a byte order mark; otherwise ""."""
    if codecs.BOM_UTF8 + b"#!" in result.tail:
        return _MARK
    return _LINE_ENDS if re.search(_COMPLAINT, result.tail) else ""


def explain_file(spec: HandlerSpec) -> str:
    """Diagnose a byte order mark or CR LF in a script's shebang. Return "" for neither. May block."""
    line = _first_line(spec)
    if line.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return _MARK
    return _LINE_ENDS if line.startswith(b"#!") and line.endswith(b"\r\n") else ""


def _first_line(spec: HandlerSpec) -> bytes:
    program = re.findall(_PROGRAM, spec.command)[0] if isinstance(spec.command, str) else spec.command[0]
    try:
        path = find_program(program, own_environment().get(b"PATH", b""), spec.run.directory)
        with open(os.path.join(spec.run.directory, path), "rb") as file:  # noqa: PTH118, PTH123  as `find_program`
            return file.readline(_FIRST_LINE_SIZE)
    except (OSError, ValueError):
        return b""
