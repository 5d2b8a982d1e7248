"""Serf's flag syntax for commands that are declared with click.

`-x v`, `-x=v`, `--x v` and `--x=v` are the same; a boolean takes a value only after `=`. The first word that is no flag
ends the flags, as does `--`; everything after it is a word of the command, even `-x`. A lone `-` is a word. Commands
that Serf does not have also accept flags after words. The last value of a flag counts, unless it can be repeated.

click holds the options with their defaults and environment variables. Its parser cannot be used: it would take the word
after a boolean for its value, or refuse `-x=false`.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

import click

from serfmp.durations import parse_duration
from serfmp.errors import UserError, suggestion

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    AnyType = click.ParamType[Any]
    Run = Callable[[dict[str, Any], list[str]], int | None]
else:
    AnyType = click.ParamType  # not generic in all versions of click

HELP_WIDTH: Final = 79
HELP_INDENT: Final = 28
"""Column at which the descriptions of options begin."""

RPC_HELP: Final = "Connection to the agent (-rpc-addr, -rpc-auth, TLS): serfmp help rpc"
"""Printed instead of the hidden options, which all commands that talk to an agent have."""

BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False),
}

FORMATS: Final = ("text", "json", "jsonl", "csv", "table")
"""Values of `-format`."""


class FlagError(UserError):
    """An invalid flag. `main` prints the help of the command to stdout, then the error to stderr."""


class UsageError(UserError):
    """Missing or surplus arguments. `main` prints the text and the short help, or the whole help without a text."""


class _Value(AnyType):
    """Type of a flag's value. `parse` converts the text, and raises `KeyError`, `ValueError` or `UserError`."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the converted value. Raise `FlagError` if it is invalid."""
        del ctx
        if not isinstance(value, str):
            return value  # a default
        try:
            return self._parse(value)
        except (KeyError, ValueError, UserError):
            name = param.opts[0] if param is not None else self.name
            what = f'boolean value "{value}" for' if self is BOOLEAN else f'value "{value}" for flag'
            raise FlagError(f"invalid {what} {name}: parse error") from None


BOOLEAN: Final = _Value("boolean", BOOLEANS.__getitem__)
INTEGER: Final = _Value("integer", lambda text: int(text, 0))
DURATION: Final = _Value("duration", parse_duration)
"""The value is in seconds."""


def flag(
    shown: str, text: str, kind: AnyType = click.STRING, *, default: Any = "", many: bool = False, env: bool = False
) -> click.Option:
    """Return an option. The help shows it as `shown`, such as `name=<regexp>`, and describes it with `text`.

    `many`: the flag can be repeated, and its value is a tuple. `env`: the variable `SERF_NAME` overrides the default.
    """
    name = shown.replace(" ", "=").partition("=")[0]
    variable = f"SERF_{name.replace('-', '_').upper()}" if env else None
    option = click.Option(
        [f"-{name}", name.replace("-", "_")],
        type=kind,
        default=None if many else default,
        multiple=many,
        envvar=variable,
        help=f"{text}; also ${variable}." if env else text,
        metavar=shown,
    )
    # click concludes otherwise from a default of False, or from a hyphen in the name of a repeated option.
    option.is_flag = False
    return option


def switch(name: str, text: str) -> click.Option:
    """Return a boolean option that is false by default."""
    return flag(name, text, BOOLEAN, default=False)


def format_flag(formats: Sequence[str] = FORMATS) -> click.Option:
    """Return the option `-format`, which many commands have."""
    text = f"Output format: {', '.join(formats[:-1])} or {formats[-1]}."
    return flag("format=text", text, default="text")


def command(usage: str, *options: click.Option, **settings: Any) -> Callable[[Run], GoCommand]:
    """Return a decorator that makes a function a `GoCommand`. `settings` are the other parameters of its constructor.

    The docstring of the function is the help of the command. The function gets the values of all flags by name, with
    `_` for `-`, and the words. It returns the exit code; None is 0.
    """
    return click.command(cls=GoCommand, usage=usage, params=list(options), add_help_option=False, **settings)


class GoCommand(click.Command):
    """A command with Serf's flag syntax."""

    callback: Run

    def __init__(
        self, *, usage: str, examples: Sequence[str], flags_anywhere: bool = False, prefix: str = "", **settings: Any
    ) -> None:
        """`examples` are command lines for the help; `prefix` precedes errors."""
        super().__init__(**settings)
        self.examples = examples
        self.prefix = prefix
        self._usage = usage
        self._flags_anywhere = flags_anywhere

    @property
    def flags(self) -> dict[str, click.Option]:
        """The options by their names without dash."""
        return {name[1:]: option for option in self.params if isinstance(option, click.Option) for name in option.opts}

    def values(self, args: list[str]) -> tuple[dict[str, Any], list[str]]:
        """Return the values of all flags by parameter name, and the words. Raise `FlagError` if one is invalid."""
        context = click.Context(self)
        given, words = self._split(args)
        for param in self.params:
            param.handle_parse_result(context, given, [])
        return dict(context.params), words

    def warnings(self, args: list[str], words: list[str]) -> Iterator[str]:
        """Yield warnings about arguments that Serf reads otherwise than their user may expect.

        `words` is what `values` returned for `args`. Raise `UsageError` for words that a command of ours does not have.
        """
        unread = self.unread_flags(args, words)
        for word in unread:
            yield f"'{word}' is not read as a flag, because it follows '{words[0]}'; put flags first"
        if words and self._usage.split()[1:] in ([], ["[options]"]):
            if self._flags_anywhere:
                raise UsageError("This command has no arguments.")
            for word in words:
                if word not in unread:
                    yield f"'{word}' is ignored, because this command has no arguments"
        elif words[:1] in (["true"], ["false"]) and not self._flags_anywhere:
            before = args[: len(args) - len(words)][-1:]
            option = self.flags.get(before[0].lstrip("-")) if before else None
            if option is not None and option.type is BOOLEAN:
                yield f"'{words[0]}' is not read as the value of {before[0]}; write {before[0]}={words[0]}"

    def unread_flags(self, args: list[str], words: list[str]) -> list[str]:
        """Return words that look like flags of this command, but are not read as such, because they follow a word.

        `words` is what `values` returned for `args`. Words after `--` are not reported.
        """
        start = len(args) - len(words)
        if self._flags_anywhere or args[start - 1 : start] == ["--"]:
            return []
        known = self.flags
        return [word for word in words if word.startswith("-") and _split_flag(word)[0] in known]

    def short_help_text(self) -> str:
        """Return usage and examples, and the command that prints the whole help."""
        examples = [f"  {line}" for line in self.examples]
        more = f"All options: serfmp help {self._usage.split()[0]}"
        return "\n".join([f"Usage: serfmp {self._usage}", "", *examples, "", more])

    def help_text(self) -> str:
        """Return the help, without a newline at the end. Hidden options are described by `serfmp help rpc`."""
        import textwrap

        lines = [f"Usage: serfmp {self._usage}", ""]
        for paragraph in (self.help or "").split("\n\n"):
            filled = textwrap.fill(" ".join(paragraph.split()), HELP_WIDTH, initial_indent="  ", subsequent_indent="  ")
            lines += [filled, ""]
        title = "Examples:" if len(self.examples) > 1 else "Example:"
        lines += [title, "", *(f"  {line}" for line in self.examples), ""]
        options = [param for param in self.params if isinstance(param, click.Option) and not param.hidden]
        if options:
            lines += ["Options:", ""]
        entries: list[tuple[str, str]] = []
        for option in options:
            _, equals, value = (option.metavar or "").partition("=")
            entries.append((f"-{option.metavar}", option.help or ""))
            entries += [(f"{name}{equals}{value}", f"Same as {option.opts[0]}.") for name in option.opts[1:]]
        for shown, text in entries:
            start = f"  {shown}"
            # click's own formatter would break lines within names of flags.
            body = textwrap.wrap(text, HELP_WIDTH - HELP_INDENT, break_on_hyphens=False)
            if len(start) + 2 > HELP_INDENT:
                lines.append(start)
                start = ""
            lines += [f"{start if number == 0 else '':{HELP_INDENT}}{line}" for number, line in enumerate(body)]
        if len(options) < len(self.params):
            lines += ["", RPC_HELP] if options else [RPC_HELP]
        return "\n".join(lines).rstrip()

    def _split(self, args: list[str]) -> tuple[dict[str, Any], list[str]]:
        """Return the given values by parameter name, and the words. Raise `FlagError` with all invalid flags."""
        options = self.flags
        words: list[str] = []
        given: dict[str, Any] = {}
        errors: list[str] = []
        rest = deque(args)
        while rest and (self._flags_anywhere or _is_flag(rest[0])):
            word = rest.popleft()
            if not _is_flag(word):
                words.append(word)
                continue
            if word == "--":
                break
            try:
                _read_flag(word, rest, options, given)
            except FlagError as error:
                errors.append(str(error))
        if errors:
            raise FlagError("\n".join(errors))
        return given, [*words, *rest]


def _read_flag(word: str, rest: deque[str], options: dict[str, click.Option], given: dict[str, Any]) -> None:
    """Add the value of a flag to `given`. A value in the next word is removed from `rest`. Raise `FlagError`."""
    name, equals, value = _split_flag(word)
    if not name or name.startswith("-"):
        raise FlagError(f"bad flag syntax: {word}")
    option = options.get(name)
    if option is None:
        if not equals and rest and not _is_flag(rest[0]):
            rest.popleft()  # probably its value, which would end the flags
        raise FlagError(f"flag provided but not defined: -{name}{suggestion(name, options, '-')}")
    if not equals:
        if option.type is not BOOLEAN and not rest:
            raise FlagError(f"flag needs an argument: -{name}")
        value = "true" if option.type is BOOLEAN else rest.popleft()
    converted = option.type.convert(value, option, None)
    if option.multiple:
        given.setdefault(option.name or name, []).append(converted)
    else:
        given[option.name or name] = converted


def parse_tags(texts: Iterable[str]) -> dict[str, str]:
    """Return the tags of texts like `key=value`. Raise `UserError` that lists all texts without `=` or key."""
    parts = [text.partition("=") for text in texts]
    wrong = [key + equals + value for key, equals, value in parts if not equals or not key]
    if wrong:
        raise UserError("\n".join(f"Error: Invalid tag: '{text}'" for text in wrong))
    return {key: value for key, _equals, value in parts}


def _is_flag(word: str) -> bool:
    return len(word) > 1 and word.startswith("-")


def _split_flag(word: str) -> tuple[str, str, str]:
    """Return name, `=` and value of a flag; the last two are empty without a value."""
    return word.removeprefix("-").removeprefix("-").partition("=")
