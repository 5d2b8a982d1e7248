"""Packages import each other in one direction, and no modules import each other in a circle.

Only `serfmp.system` uses what differs between systems.
"""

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

SYSTEM_MODULES = {"ctypes", "fcntl", "grp", "pwd", "resource", "setproctitle", "termios"}
SYSTEM_NAMES = {"sys.platform", "os.fork", "os.pipe2", "os.memfd_create", "os.eventfd", "select.epoll"}
MISSING_IN_SOME_BUILDS = {"os.pidfd_open", "signal.pidfd_send_signal", "os.unshare", "os.setns", "os.splice"}

EXCEPTIONS: dict[str, set[str]] = {
    "cli/reload.py": {"procfs"},
    "cli/top.py": {"termios"},
}
"""Uses of the system that have not moved to `serfmp.system` yet."""


def find_system_uses(path: Path) -> set[str]:
    """Return the modules, functions and file systems that a file uses and that differ between systems."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Import(names):
                found |= {alias.name.partition(".")[0] for alias in names} & SYSTEM_MODULES
            case ast.ImportFrom(module, names):
                found |= {str(module), *(f"{module}.{alias.name}" for alias in names)}
            case ast.Attribute(ast.Name(module), name):
                found.add(f"{module}.{name}")
            case ast.Constant(str(text)) if text == "/proc" or text.startswith(("/proc/", "/sys/")):
                found.add("procfs")
    return found & {"procfs", *SYSTEM_MODULES, *SYSTEM_NAMES, *MISSING_IN_SOME_BUILDS}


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


def test_only_the_system_package_uses_what_differs_between_systems() -> None:
    paths = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py") if path.parent.name != "system"}
    uses = {name: find_system_uses(path) - EXCEPTIONS.get(name, set()) for name, path in paths.items()}
    assert {name: used for name, used in uses.items() if used} == {}


def test_no_file_needs_a_function_that_some_builds_of_python_lack() -> None:
    paths = [path for folder in ("serfmp", "scripts", "tests") for path in (PACKAGE.parent / folder).rglob("*.py")]
    lacking = {*MISSING_IN_SOME_BUILDS, "os.memfd_create"}
    users = {str(path.relative_to(PACKAGE.parent)) for path in paths if find_system_uses(path) & lacking}
    assert users == {"serfmp/system/memory.py"}
