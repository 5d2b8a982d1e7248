"""Describes a module's decorated handlers for the supervisor, and explains why any of them is hidden or shadowed."""

from __future__ import annotations

import ast
import json
import linecache
import os
from collections import Counter
from collections.abc import Sequence
from functools import cache
from types import ModuleType

from serfmp.handlers.marks import UNNAMED, Declaration, Handler, find_handlers, find_mark


def report_marks(reference: str, module: ModuleType, declarations: Sequence[Declaration]) -> list[dict[str, object]]:
    """Describe each decorated handler in `module` for the supervisor.

    `reference` is the path or dotted name by which handler processes import the module.
    """
    entries: list[dict[str, object]] = []
    counts: Counter[str] = Counter()
    origins = {}
    for declaration in declarations:
        name = declaration.namespace.get("__name__", "")
        counts[name] += 1
        file = os.path.realpath(declaration.namespace.get("__file__") or name)
        origins[declaration.mark.number] = f"{file}#{counts[name]}"
    for handler in find_handlers(module, declarations):
        mark = handler.mark
        is_in_module = vars(module).get(handler.variable) is handler.function
        entries.append(
            {
                "place": f"{mark.file}:{mark.line}",
                "entry": json.dumps(mark.to_object(handler.name, f"{reference}:function")),
                "function": handler.variable if is_in_module else UNNAMED + handler.name,
                "origin": origins[mark.number],
                "declared": json.dumps(mark.to_object("", ""), sort_keys=True),
                "is_own": handler.declaration.namespace is vars(module),
                "fault": "" if handler.variable else _explain_unreachable(handler),
                "is_left_out": handler.is_left_out,
            }
        )
    return entries


def _explain_unreachable(handler: Handler) -> str:
    """Explain why a handler is missing from its module's globals. Return "" if that looks intentional."""
    declaration, mark = handler.declaration, handler.mark
    name = declaration.name
    if decorator := _decorators_above(mark.file).get(mark.line):
        advice = f"put @{decorator} below the handler's decorator"
        return f"'{name}' is not accessible: @{decorator} hides it, because it does not use functools.wraps; {advice}"
    is_global = getattr(declaration.function, "__qualname__", "") == name
    if not is_global or name not in declaration.namespace:
        return ""
    successor = declaration.namespace[name]
    other = find_mark(successor)
    if other is None:
        advice = "rename one of them, or use functools.wraps in the wrapper"
        return f"'{name}' is not accessible: the module rebinds this name to something that is not a handler; {advice}"
    if (other.file, other.line) == (mark.file, mark.line):  # a loop
        return ""
    return f"'{name}' is also defined in {other.file}:{other.line}; rename one"


@cache
def _decorators_above(file: str) -> dict[int, str]:
    """Map each decorator's line numbers to the name of the decorator above it. Empty if the source is unavailable."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # edited since the import
        return {}
    found = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            for upper, lower in zip(node.decorator_list, node.decorator_list[1:], strict=False):
                for line in range(lower.lineno, (lower.end_lineno or lower.lineno) + 1):
                    found[line] = ast.unparse(upper.func if isinstance(upper, ast.Call) else upper)
    return found
