"""Packages import each other in one direction, and no modules import each other in a circle."""

from __future__ import annotations

import ast
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent / "serfmp"

BELOW = {
    "cli": {"doctor", "sim", "render"},
    "doctor": {"agent", "client"},
    "render": {"client", "config"},
    "agent": {"io", "events", "detector"},
    "sim": {"detector"},
    "io": {"process"},
    "events": {"process"},
    "detector": {"process"},
    "process": {"config"},
    "config": {"model", "system"},
    "client": {"model", "system"},
    "model": {"wire"},
    "wire": {"errors"},
    "system": {"errors"},
    "errors": set[str](),
}
"""Each package with those right below it. It may import them and everything below them. Modules such as
`serfmp.escaping` belong to no package; all packages may import them, and they import only each other, `system` and
`errors`."""


def find_imports(path: Path, modules: dict[str, Path]) -> set[str]:
    """Return our modules that a file imports anywhere, except for type annotations only."""
    found: set[str] = set()
    waiting: list[ast.AST] = [ast.parse(path.read_text())]
    while waiting:
        for node in ast.iter_child_nodes(waiting.pop()):
            if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
                continue
            if isinstance(node, ast.Import):
                found |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module:
                names = {f"{node.module}.{alias.name}" for alias in node.names}
                found |= {name if name in modules else node.module for name in names}
            waiting.append(node)
    return {name for name in found if name in modules}


@cache
def import_graph() -> dict[str, set[str]]:
    """Return each module with the modules that it imports."""
    paths = sorted(PACKAGE.rglob("*.py"))
    modules = {".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path for path in paths}
    modules = {name.removesuffix(".__init__"): path for name, path in modules.items()}
    return {name: find_imports(path, modules) - {name} for name, path in modules.items()}


def package_of(module: str) -> str:
    """Return the package right below `serfmp`, or the module's own name if it belongs to none."""
    return module.split(".")[1] if "." in module else module


def is_allowed(importer: str, imported: str) -> bool:
    if importer in {"serfmp", "__main__", imported} or (imported not in BELOW and imported != "__main__"):
        return True
    if importer not in BELOW:
        return imported in {"errors", "system"}
    return any(imported == package or is_allowed(package, imported) for package in BELOW[importer])


def test_packages_import_only_packages_below_them() -> None:
    violations = {
        f"{module} -> {imported}"
        for module, all_imported in import_graph().items()
        for imported in all_imported
        if not is_allowed(package_of(module), package_of(imported))
    }
    assert violations == set()


def test_no_modules_import_each_other_in_a_circle() -> None:
    try:
        TopologicalSorter(import_graph()).prepare()
    except CycleError as error:
        raise AssertionError(" -> ".join(error.args[1])) from None
