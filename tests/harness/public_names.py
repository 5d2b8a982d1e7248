"""The names that programs rely on. After a release, `python -m tests.harness.public_names` records them."""

import importlib
import inspect
import json
import re
from functools import cache
from pathlib import Path

from serfmp.cli.catalog import COMMANDS, load_command
from serfmp.config.settings import SETTINGS
from serfmp.model import rpc_commands

ROOT = Path(__file__).parents[2]
RECORD = ROOT / "tests/data/public-names.json"
MODULES = ("serfmp.client", "serfmp.handlers", "serfmp.handlers.testing", "serfmp.testing")

read_source = cache(inspect.getsource)


def read_parameters(function):
    """Return the parameters as words: `name`, `name=` with a default, and `*` before those that need a keyword."""
    words = []
    for one in inspect.signature(function).parameters.values():
        if one.kind is one.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        if one.kind not in {one.VAR_POSITIONAL, one.VAR_KEYWORD}:
            words.append(one.name + ("" if one.default is one.empty else "="))
    return " ".join(words)


def is_internal(owner, attribute):
    """Return whether a member's docstring ends with "Internal.", because only the package itself may use it."""
    docstring = rf'(?:def {attribute}\([^"]*|\b{attribute}(?::| =).*\s*)"""([^"]*)"""'
    return any(text.rstrip().endswith("Internal.") for text in re.findall(docstring, read_source(owner)))


def find_python_names():
    """Yield each exported name and each public attribute of the classes, with its parameters if it has any."""
    for module in map(importlib.import_module, MODULES):
        for name in module.__all__:
            value, path = getattr(module, name), f"{module.__name__}.{name}"
            has_signature = inspect.isfunction(value) or hasattr(value, "__struct_fields__")
            yield path, read_parameters(value) if has_signature else ""
            # What a class inherits from Python or a library differs between their versions.
            bases = value.__mro__ if inspect.isclass(value) else ()
            for base in reversed([base for base in bases if base.__module__.startswith("serfmp.")]):
                for attribute in {*vars(base), *inspect.get_annotations(base)}:
                    member = getattr(value, attribute, None)
                    is_function = inspect.isfunction(member)
                    if not attribute.startswith("_") and not is_internal(base, attribute):
                        yield f"{path}.{attribute}", read_parameters(member) if is_function else ""
                    elif attribute == "__init__" and is_function:
                        yield path, read_parameters(member)


def find_names():
    """Return the parameters of all public names. Metrics are read from their page, which other tests keep complete."""
    metrics = re.findall(r"^\| (`.*?`) \|", (ROOT / "docs/reference/metrics.md").read_text(), re.MULTILINE)
    names = [
        *(f"flag {command} -{flag}" for command in COMMANDS for flag in load_command(command).flags),
        *(f"command {command}" for command in COMMANDS),
        *(f"setting {key}" for key in SETTINGS),
        *(f"RPC command {command}" for command in rpc_commands.COMMANDS),
        *(f"metric {name}" for cell in metrics for name in re.findall(r"`(.+?)`", cell)),
    ]
    return dict.fromkeys(names, "") | dict(find_python_names())


if __name__ == "__main__":
    RECORD.write_text(json.dumps(find_names(), indent=0, sort_keys=True) + "\n")
