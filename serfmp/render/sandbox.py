"""The sandbox for templates. It departs from Jinja behavior that would silently produce wrong output.

- `tags.items` always looks up a tag named "items". Only `tags.items()` calls the dict method.
- Filters other than `default` reject undefined values, but the `items` filter treats a missing map entry as empty and
  warns.
- Filters return lists instead of generators, which have no length, are always true, and are empty at their second use.
- A template may change its own lists and dicts. Tags and values are read-only, because renders share them.
- Imported files are evaluated in each render. Jinja would keep their variables, and with them the first services.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, MappingView
from functools import wraps
from types import MethodDescriptorType
from typing import Any, Final, NoReturn, TypeGuard

import jinja2
import jinja2.ext
import jinja2.runtime
import jinja2.sandbox
from jinja2.lexer import Token, TokenStream
from jinja2.utils import missing

from serfmp.config.template import LineEnds
from serfmp.errors import UserError
from serfmp.render import common_filters, escapes, filters
from serfmp.render.filters import EntryMap, Node, OwnedMap, RoundTrip, ServiceMap, ServiceNode, TagMap, TextMap
from serfmp.render.lazy_list import LazyList
from serfmp.render.plan import HeldBackError, RefusedError
from serfmp.text.escaping import visible

SELF: Final = "_self"
"""The internal name for the template variable `self`, which Jinja reserves."""

REASON_LIMIT: Final = 200
"""Maximum number of characters of the message of a template's `fail()`. Beyond it, the message is cut."""

_CALLED: Final = "()"
"""Suffix that distinguishes the method call `tags.items()` from the key lookup `tags.items`."""

_READING_METHODS: Final = frozenset({"copy", "get", "items", "keys", "values"})
_MAP_METHODS: Final = _READING_METHODS | {"__setitem__", "clear", "pop", "popitem", "setdefault", "update"}

_DEFAULT_FILTERS: Final = frozenset({"d", "default"})


class _Undefined(jinja2.StrictUndefined):
    """A `StrictUndefined` that also raises when printed inside a list, where Jinja would write `Undefined`."""

    __slots__ = ()

    __repr__ = jinja2.StrictUndefined.__str__


class _HeldBack(_Undefined):
    """Stands for data that the agent may lack. Using it raises `HeldBackError`, even with the `default` filter."""

    __slots__ = ()


class _LazyContext(jinja2.runtime.Context):
    """The variables of a template, some of which are computed on first use."""

    environment: Sandbox

    def resolve_or_missing(self, key: str) -> object:
        """Look up a variable, computing it on demand.

        Errors are raised only when the value is used, because Jinja also looks up variables that the template
        overwrites.
        """
        found: object = super().resolve_or_missing(key)
        if found is missing and key in self.environment.lazy:
            try:
                return self.environment.lazy[key]()
            except HeldBackError as error:
                return _HeldBack(str(error), exc=HeldBackError)  # type: ignore[arg-type]  # Jinja raises any class
            except UserError as error:
                return _Undefined(str(error))
        return found


class Sandbox(jinja2.sandbox.SandboxedEnvironment):
    """The Jinja environment of one template. `texts` maps the names of loaded files to their source."""

    context_class = _LazyContext

    def __init__(
        self, loader: jinja2.BaseLoader, texts: Mapping[str, str], line_ends: LineEnds | None, round_trip_s: RoundTrip
    ) -> None:
        super().__init__(
            loader=loader,
            undefined=_Undefined,
            finalize=lambda value: "" if value is None else value,  # as in Ansible, whose filters return None
            extensions=[_Tokens, jinja2.ext.do, jinja2.ext.loopcontrols],
            trim_blocks=True,
            lstrip_blocks=True,
            keep_trailing_newline=True,
            cache_size=-1,
        )
        self.texts = texts
        self.line_ends = line_ends
        self.lazy: Mapping[str, Callable[[], object]] = {}
        """The functions that compute lazy variables, by variable name."""

        def by_rtt(nodes: list[Node]) -> list[Node]:
            return filters.by_rtt(nodes, round_trip_s)

        every = {**self.filters, **escapes.ESCAPES, **filters.FILTERS, **common_filters.FILTERS, "by_rtt": by_rtt}
        self.filters = {name: _guard(name, function) for name, function in every.items()}
        self.tests.update({**escapes.TESTS, **common_filters.TESTS})
        self.globals["fail"] = _fail
        self.policies["json.dumps_kwargs"] = {"sort_keys": True, "default": escapes.to_plain}  # for `tojson`

    def begin_render(self, lazy: Mapping[str, Callable[[], object]]) -> None:
        """Forget all that earlier renders evaluated, and set the functions that compute the lazy variables."""
        self.lazy = lazy
        self.cache = {}

    def call(self, context: jinja2.runtime.Context, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
        """Call a function for a template. Raise `UserError` if it is a method that would change a `TextMap`."""
        owner = getattr(function, "__self__", None)
        if arguments and isinstance(function, MethodDescriptorType):  # as in `dict.update(tags, other)`
            owner = arguments[0]
        if isinstance(owner, TextMap) and function.__name__ not in _READING_METHODS:
            raise UserError(f"tags, values and env are read-only; call {function.__name__}() on the result of copy()")
        return super().call(context, function, *arguments, **keywords)

    def getattr(self, obj: object, attribute: str) -> object:
        """Resolve `obj.attribute` in a template to a member's field, a map entry or a method."""
        if isinstance(obj, Node) and attribute in obj.__struct_fields__:
            return getattr(obj, attribute)  # the general checks of the sandbox would take most of the time
        if isinstance(obj, LazyList):
            obj = obj.to_list()  # for `append` and `sort`
        if attribute.endswith(_CALLED):
            return super().getattr(obj, attribute.removesuffix(_CALLED))
        if isinstance(obj, EntryMap) or (isinstance(obj, dict) and attribute in obj):
            return self.getitem(obj, attribute)
        return self._missing_field(obj, attribute) if _lacks(obj, attribute) else super().getattr(obj, attribute)

    def getitem(self, obj: object, argument: str) -> object:
        """Evaluate `obj[argument]`.

        Unlike in Jinja, a missing key never resolves to a dict method, as keys are untrusted.
        """
        if _lacks(obj, argument):
            return self._missing_field(obj, argument)
        if not isinstance(obj, dict):
            return super().getitem(obj, argument)
        if isinstance(obj, ServiceMap) or argument in obj:
            return obj[argument]
        return self.undefined(_describe_unset(obj, argument), obj)

    def _missing_field(self, node: Node, name: str) -> jinja2.Undefined:
        """Return an undefined value whose error message lists the valid fields of `node`."""
        subject = "an instance" if isinstance(node, ServiceNode) else "a member"
        fields = ", ".join(node.__struct_fields__)
        return self.undefined(f"{subject} has no field '{name}'; its fields are {fields}", node, name)

    def is_safe_attribute(self, obj: object, attr: str, value: object) -> bool:
        """Let a template call `__setitem__` on lists and dicts, since Jinja has no `x[key] = value`."""
        # `call` explains that a `TextMap` is read-only.
        is_container = type(obj) in {dict, list, EntryMap} or isinstance(obj, TextMap)
        return (attr == "__setitem__" and is_container) or super().is_safe_attribute(obj, attr, value)


def _fail(message: object = "no reason given") -> NoReturn:
    """Keep the old file, because the template does not accept the cluster's state."""
    line = visible(" ".join(str(message).split()))
    raise RefusedError(line if len(line) <= REASON_LIMIT else f"{line[: REASON_LIMIT - 1]}…")


def _describe_unset(entries: object, key: str) -> str:
    if isinstance(entries, TagMap):
        remedy = f"select the members that have it with where(tag='{key}'), or add | default('')"
        return f"'{key}' is not set in the tags of {entries.owner}; {remedy}"
    if isinstance(entries, OwnedMap):
        return f"'{key}' is not set in the meta of {entries.owner}; if it is optional, add | default('')"
    return f"'{key}' is not set"


def _lacks(obj: object, name: object) -> TypeGuard[Node]:
    """Return whether `obj` is a cluster member or service instance that has no attribute called `name`."""
    return isinstance(obj, Node) and isinstance(name, str) and not hasattr(obj, name)


def _guard(name: str, function: Callable[..., object]) -> Callable[..., object]:
    """Wrap a filter so that it rejects undefined values, and returns a `LazyList` instead of a generator."""
    position = 1 if hasattr(function, "jinja_pass_arg") else 0  # Jinja passes its context before the value
    refused = _HeldBack if name in _DEFAULT_FILTERS else _Undefined

    @wraps(function)
    def guarded(*arguments: Any, **keywords: Any) -> object:
        value = arguments[position]
        if isinstance(value, refused):
            if name == "items" and isinstance(value._undefined_obj, dict):  # noqa: SLF001  documented by Jinja
                # Outside of a rendering, Jinja only tries to fold a constant. The error leaves that to the rendering.
                filters.warn_in_template.get()(f"{value._undefined_message}; if it is optional, add | default({{}})")  # noqa: SLF001
                return []
            value._fail_with_undefined_error()  # noqa: SLF001  documented by Jinja
        if isinstance(value, MappingView):  # such as `tags.keys()`, which has no index
            arguments = (*arguments[:position], list(arguments[position]), *arguments[position + 1 :])
        result = function(*arguments, **keywords)
        if isinstance(result, Iterator) and not isinstance(result, jinja2.runtime.LoopContext):
            return LazyList(result)
        return result

    return guarded


class _Tokens(jinja2.ext.Extension):
    """Rewrites template tokens to override how Jinja treats `self`, dict methods and line endings."""

    environment: Sandbox

    def filter_stream(self, stream: TokenStream) -> Iterator[Token]:
        """Rewrite a template's tokens before Jinja parses them.

        This renames the reserved variable `self`, distinguishes the call `tags.items()` from the key lookup
        `tags.items`, and applies the configured line endings.
        """
        ends = re.findall(r"\r\n|\r|\n", self.environment.texts[stream.name or ""])
        after_dot = False
        for token in stream:
            value = token.value
            is_called = stream.current.type == "lparen"  # the stream is one token ahead
            if token.type == "name" and value == "self" and not after_dot:
                value = SELF
            elif token.type == "name" and value in _MAP_METHODS and after_dot and is_called:
                value += _CALLED
            elif token.type == "data":
                value = self._set_line_ends(token, ends)
            yield Token(token.lineno, token.type, value)
            after_dot = token.type == "dot"

    def _set_line_ends(self, token: Token, ends: list[str]) -> str:
        """Return a token's text with the configured line endings. `ends` lists the file's original line endings."""
        if self.environment.line_ends is LineEnds.LF:
            return token.value
        if self.environment.line_ends is LineEnds.CRLF:
            return token.value.replace("\n", "\r\n")
        *lines, last = token.value.split("\n")
        own_ends = ends[token.lineno - 1 : token.lineno - 1 + len(lines)]
        return "".join(line + end for line, end in zip(lines, own_ends, strict=False)) + last
