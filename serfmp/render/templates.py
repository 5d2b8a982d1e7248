"""Reads and renders Jinja templates.

A template sees `members` (a list, by name), `self` (the agent's own member), `services` (instances by service),
`values` (retained values by key), `env` (the environment variables of this process) and `serial` (a number that grows
with each change of the file). Undefined names are errors. Templates run in the sandbox of Jinja: they can only read.

`services` and `values` are made when a template first uses them, so other templates work with any agent.

Each file is read once, so a template that is being edited has no effect. Files that a template names are read with it,
and may be anywhere. A name that is computed may come from the network: it must be below the template's directory, and
is read at its first use.
"""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final

import jinja2
import jinja2.ext
import jinja2.filters
import jinja2.runtime
import jinja2.sandbox
from jinja2 import nodes as syntax
from jinja2.lexer import Token, TokenStream
from jinja2.utils import missing

from serfmp.client import ClientError
from serfmp.config.text_files import read_text
from serfmp.errors import UserError
from serfmp.render import filters
from serfmp.render.escapes import ESCAPES, TESTS
from serfmp.render.filters import Node, RoundTrip, ServiceMap, TextMap, by_rtt, require_status
from serfmp.render.plan import HeldError

_SELF: Final = "_self"
"""Name of the variable `self` in the compiled template, where Jinja itself uses `self` for blocks."""

_FILTERS: Final = (
    filters.alive,
    filters.from_json,
    filters.group_by_tag,
    filters.labeled,
    filters.passing,
    filters.where,
)

_INCLUDES: Final = (syntax.Include, syntax.Import, syntax.FromImport, syntax.Extends)


class Source:
    """A template with the files that it includes. `error` is why it does not compile, or None.

    `texts` has the files by name. Those that the caller passes are not read again.
    """

    def __init__(
        self, path: str, round_trip_s: RoundTrip, warn: Callable[[str], None], texts: Mapping[str, str] | None = None
    ) -> None:
        self._path = Path(path)
        self._warn = warn
        self.texts: dict[str, str] = dict(texts or {})
        self._environment = environment = _Environment(
            loader=jinja2.FunctionLoader(self._load),
            undefined=jinja2.StrictUndefined,
            extensions=[_Tokens],
            trim_blocks=True,
            lstrip_blocks=True,
            keep_trailing_newline=True,
            cache_size=-1,
        )
        environment.filters.update(ESCAPES, items=_items, **{function.__name__: function for function in _FILTERS})
        environment.filters["by_rtt"] = lambda nodes: by_rtt(nodes, round_trip_s)
        environment.tests.update(TESTS)
        environment.texts = self.texts
        self.error: UserError | None = None
        try:
            self._compile(self._path.name, is_needed=True)
        except Exception as error:  # noqa: BLE001  see `render`
            self.error = self._explain(error)

    def _compile(self, name: str, *, is_needed: bool) -> None:
        """Read and compile a file, and those that it names."""
        path = self._path.parent / name.lstrip("/")
        if name.startswith("/") and not path.exists():
            path = Path(name)
        if name in self.texts or not (is_needed or path.exists()):
            return
        text = self._read(name, path)
        self._check(self._environment.parse(text, name, str(path)), str(path), is_needed=True)
        self._environment.get_template(name)

    def _check(self, node: syntax.Node, path: str, *, is_needed: bool) -> None:
        """Find mistakes that Jinja finds late or without a line, and compile the included files."""
        try:
            keywords = getattr(node, "kwargs", ())
            if len({keyword.key for keyword in keywords}) < len(keywords):
                raise UserError("an argument is given twice; for several tags, write where(tag=['a=1', 'b=2'])")
            for keyword in keywords if isinstance(node, syntax.Filter) and node.name == "where" else ():
                if keyword.key == "status" and isinstance(keyword.value, syntax.Const) and keyword.value.value:
                    require_status(keyword.value.value)
            if isinstance(node, _INCLUDES):
                is_one = isinstance(node.template, syntax.Const) and not getattr(node, "ignore_missing", False)
                for name in getattr(node.template, "items", [node.template]):
                    if isinstance(name, syntax.Const) and isinstance(name.value, str):
                        self._compile(name.value, is_needed=is_needed and is_one)
        except UserError as error:
            raise jinja2.TemplateSyntaxError(str(error), node.lineno, filename=path) from None
        for child in node.iter_child_nodes():
            self._check(child, path, is_needed=is_needed and not isinstance(node, syntax.If))

    def _read(self, name: str, path: Path) -> str:
        try:
            text = self.texts[name] = read_text(str(path), self._warn, regular_only=True, keep_bytes=True)
        except FileNotFoundError:
            raise UserError(f"there is no template '{name}' ({path.absolute()})") from None
        except OSError as error:
            raise UserError(f"cannot read {path.absolute()}: {error.strerror}") from None
        return text

    def _load(self, name: str) -> tuple[str, str, None] | None:
        path = self._path.parent / name.lstrip("/")
        if name not in self.texts:
            if ".." in name.split("/"):
                raise UserError(f"there is no template '{name}'; a computed name must not lead to a parent directory")
            if not path.is_file():
                return None
            self._read(name, path)
        return self.texts[name], str(path), None

    def render(
        self,
        members: Sequence[Node],
        own: str,
        serial: int,
        read_values: Callable[[], TextMap] = TextMap,
        kept: Sequence[Node] = (),
    ) -> bytes:
        """Return the content of the file. Raise a `UserError` that names file and line, or `ClientError`.

        `read_values` returns the retained values, and raises `UserError` if the agent keeps none. `kept`: the
        remembered members that stand in for instances.
        """
        if self.error is not None:
            raise UserError(str(self.error))
        me = next((member for member in members if member.name == own), None)
        values = {"members": members, _SELF: me, "env": TextMap(os.environ), "serial": serial}
        self._environment.lazy = {
            "services": cache(lambda: filters.find_services([*members, *kept])),
            "values": read_values,
        }
        try:
            return self._environment.get_template(self._path.name).render(values).encode(errors="surrogateescape")
        except (ClientError, HeldError):
            raise
        except Exception as error:  # noqa: BLE001  a template can cause any error, and must not end the renderer
            raise self._explain(error) from None

    def _explain(self, error: Exception) -> UserError:
        if isinstance(error, jinja2.TemplateSyntaxError):
            return UserError(f"{error.filename or self._path}:{error.lineno}: {error.message}")
        text = str(error) or type(error).__name__
        if isinstance(error, jinja2.TemplateNotFound):
            text = f"there is no template '{error.name}'"
        elif isinstance(error, RecursionError):
            text = "a template or macro uses itself without end"
        paths = {str(self._path.parent / name.lstrip("/")) for name in self.texts}
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename in paths]
        place = f"{frames[-1].filename}:{frames[-1].lineno}" if frames else str(self._path)
        return UserError(text if text.startswith(f"{place}:") else f"{place}: {text}")


class _Unavailable(jinja2.StrictUndefined):
    """A variable that the agent cannot provide."""

    __slots__ = ()


def _items(mapping: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    """Return the result of Jinja's filter `items`, which would take an unavailable variable for an empty one."""
    if isinstance(mapping, _Unavailable):
        mapping._fail_with_undefined_error()  # noqa: SLF001  documented by Jinja
    return jinja2.filters.do_items(mapping)


class _LazyContext(jinja2.runtime.Context):
    """The variables of a template, of which some are made at their first use."""

    environment: _Environment

    def resolve_or_missing(self, key: str) -> object:
        """Return a variable. One that cannot be made is undefined, because a template may set its own of this name."""
        found: object = super().resolve_or_missing(key)
        if found is missing and key in self.environment.lazy:
            try:
                return self.environment.lazy[key]()
            except UserError as error:
                return _Unavailable(str(error))
        return found


class _Environment(jinja2.sandbox.ImmutableSandboxedEnvironment):
    """The sandbox, with a short way to the fields of members: its general checks take most of the time."""

    texts: dict[str, str]
    """The files by name."""
    lazy: Mapping[str, Callable[[], object]]
    """The functions that make variables, by name."""
    context_class = _LazyContext

    def getattr(self, obj: object, attribute: str) -> object:
        """Return a field or a tag; see the base class for everything else."""
        if isinstance(obj, Node) and attribute in obj.__struct_fields__:
            return getattr(obj, attribute)
        return self.getitem(obj, attribute) if type(obj) in {TextMap, ServiceMap} else super().getattr(obj, attribute)

    def getitem(self, obj: object, argument: str) -> object:
        """Return a tag, a value or a service, and never a method of the same name."""
        if type(obj) is TextMap:
            return obj[argument] if argument in obj else self.undefined(f"'{argument}' is not set")
        return obj[argument] if type(obj) is ServiceMap else super().getitem(obj, argument)


class _Tokens(jinja2.ext.Extension):
    """Lets templates use the variable `self`, and keeps their line ends, which Jinja makes all the same."""

    environment: _Environment

    def filter_stream(self, stream: TokenStream) -> Iterator[Token]:
        """Rename the variable, but not a field `x.self`. Give each line of text its original end."""
        ends = re.findall(r"\r\n|\r|\n", self.environment.texts[stream.name or ""])
        after_dot = False
        for token in stream:
            if token.type == "name" and token.value == "self" and not after_dot:
                yield Token(token.lineno, "name", _SELF)
            elif token.type == "data":
                *lines, last = token.value.split("\n")
                own_ends = ends[token.lineno - 1 : token.lineno - 1 + len(lines)]
                yield Token(token.lineno, "data", "".join(map(str.__add__, lines, own_ends)) + last)
            else:
                yield token
            after_dot = token.type == "dot"
