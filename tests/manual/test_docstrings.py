"""The examples in the docstrings of the public API work, and each member of a client is documented or internal."""

import ast
import doctest
import importlib
import inspect
import itertools
import re

import pytest

from serfmp.client import AsyncClient, Client
from serfmp.handlers import hooks, testing
from serfmp.testing import Cluster
from tests.harness.commands import ROOT


def find_modules_with_examples(package):
    paths = sorted((ROOT / "serfmp" / package).glob("*.py"))
    return [f"serfmp.{package}.{path.stem}".removesuffix(".__init__") for path in paths if b">>> " in path.read_bytes()]


def run_examples(name, **variables):
    """Run them without the module's globals, so that an example must import what it uses."""
    module = importlib.import_module(name)
    result = doctest.testmod(module, globs=variables, verbose=False)
    assert (result.failed, result.attempted) == (0, inspect.getsource(module).count(">>> "))


@pytest.fixture(scope="module")
def node():
    with Cluster() as cluster:
        yield cluster[0]


@pytest.mark.integration
@pytest.mark.parametrize("module", find_modules_with_examples("client"))
def test_the_examples_of_the_client_work(module, node, monkeypatch):
    for name, value in node.environment.items():
        monkeypatch.setenv(name, value)
    with node.client() as client:
        run_examples(module, client=client)


@pytest.mark.parametrize("module", find_modules_with_examples("handlers"))
def test_the_examples_of_handlers_work(module):
    earlier = set(hooks.declared)
    try:
        run_examples(module)
    finally:
        testing.end_host()
        for key in hooks.declared.keys() - earlier:
            del hooks.declared[key]


@pytest.mark.integration
@pytest.mark.parametrize("module", find_modules_with_examples("testing"))
def test_the_examples_of_the_test_cluster_work(module):
    run_examples(module)


def find_internal_members(kind):
    """Yield the members whose docstrings end with "Internal." Only the source has the docstrings of attributes."""
    for base in kind.__mro__[:-1]:
        for node in ast.walk(ast.parse(inspect.getsource(base))):
            if not isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            if (ast.get_docstring(node) or "").endswith("Internal."):
                yield node.name
            for statement, following in itertools.pairwise(map(ast.unparse, node.body)):
                if following[:-1].endswith("Internal."):
                    yield re.match(r"(?:self\.)?(\w+)", statement)[1]


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_each_public_member_of_a_client_is_in_the_reference_or_says_that_it_is_internal(kind):
    page = (ROOT / "docs/reference/client.md").read_text()
    documented = set(re.findall(r"`(?i:\w*client\.)?(\w+)(?:[(`]| = )", page))
    public = {name for name in dir(kind(lazy=True)) if not name.startswith("_")}
    assert public - documented - set(find_internal_members(kind)) == set()
