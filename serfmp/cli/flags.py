"""Declares the flags of a command, reads them in Serf's syntax, and prints its help.

A command declares its flags as attributes of a subclass of `Options`, and gets an instance with their values:

    class _JoinOptions(RpcOptions):
        replay = switch("replay", "Also deliver user events from before the join.")

    @command("join [options] address...", _JoinOptions, examples=["serfmp join 10.0.0.5"])
    def run(options: _JoinOptions, words: list[str]) -> None: ...

`-x v`, `-x=v`, `--x v` and `--x=v` are the same; a boolean takes a value only after `=`. Flags may follow the words of
a command, except in commands that Serf has: there the first word ends the flags. `--` always ends them. A lone `-` is a
word. The last value of a flag counts, unless it can be repeated.

Parsers such as argparse and click would take the word after a boolean for its value, or refuse `-x=false`.
"""

from __future__ import annotations

import os
from collections import deque
from typing import TYPE_CHECKING, Generic, TypeVar

from serfmp.errors import UserError, suggestion

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from typing import Final

T_co = TypeVar("T_co", covariant=True)
OptionsT = TypeVar("OptionsT", bound="Options")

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


class Flag(Generic[T_co]):
    """A flag. As an attribute of `Options`, it yields its value.

    The help shows it as `shown`, such as `name=<regexp>`, and describes it with `text`. `parse` converts all texts that
    were given, and raises `KeyError`, `ValueError` or `UserError`. `env`: the variable `SERF_NAME` overrides the
    default. `choices` are the values that the shell offers.
    """

    def __init__(
        self,
        shown: str,
        text: str,
        parse: Callable[[Sequence[str]], T_co],
        default: T_co,
        *,
        env: bool = False,
        choices: Sequence[str] = (),
        alias: str = "",
        bare: str = "",
    ) -> None:
        self.bare = bare
        """The value if none follows the flag; empty if one is required."""
        self.shown = shown
        self.name = shown.replace(" ", "=").partition("=")[0]
        self.alias = alias
        self.variable = f"SERF_{self.name.replace('-', '_').upper()}" if env else ""
        self.help = f"{text}; also ${self.variable}." if env else text
        self.choices = choices
        self.is_boolean = parse is last_boolean
        self._parse = parse
        self._default = default

    def __get__(self, options: Options, _owner: type[Options]) -> T_co:
        return self.value(options.texts.get(self.name, ()))

    def value(self, texts: Sequence[str]) -> T_co:
        """Return the value for these texts, or the default without any. Raise `FlagError` if the last is invalid."""
        try:
            return self._parse(texts) if texts else self._default
        except (KeyError, ValueError, UserError):
            what = f'boolean value "{texts[-1]}" for' if self.is_boolean else f'value "{texts[-1]}" for flag'
            raise FlagError(f"invalid {what} -{self.name}: parse error") from None


class Options:
    """The values of the flags of a command line. Subclasses declare the flags."""

    def __init__(self, texts: Mapping[str, Sequence[str]]) -> None:
        self.texts = texts
        """What the command line or the environment gives for each flag, by name."""

    @classmethod
    def flags(cls) -> list[Flag[object]]:
        """Return the flags in the order of the help: those of the class itself, then the inherited ones."""
        return [found for base in cls.__mro__ for found in vars(base).values() if isinstance(found, Flag)]

    @classmethod
    def hidden(cls) -> list[Flag[object]]:
        """Return the flags that the help leaves to `serfmp help rpc`."""
        return []


def last_boolean(texts: Sequence[str]) -> bool:
    """Return the value of a boolean flag."""
    return BOOLEANS[texts[-1]]


def flag(shown: str, text: str, default: str = "", *, env: bool = False, choices: Sequence[str] = ()) -> Flag[str]:
    """Return a flag whose value is a text."""
    return Flag(shown, text, lambda texts: texts[-1], default, env=env, choices=choices)


def repeated(shown: str, text: str, *, alias: str = "") -> Flag[tuple[str, ...]]:
    """Return a flag that can be repeated."""
    return Flag(shown, text, tuple, (), alias=alias)


def switch(shown: str, text: str, *, default: bool = False) -> Flag[bool]:
    """Return a boolean flag."""
    return Flag(shown, text, last_boolean, default)


def integer(shown: str, text: str, default: int = 0) -> Flag[int]:
    """Return a flag whose value is a whole number."""
    return Flag(shown, text, lambda texts: int(texts[-1], 0), default)


def duration(shown: str, text: str, default: float = 0.0) -> Flag[float]:
    """Return a flag for a duration such as `1m30s`. Its value is in seconds."""
    return Flag(shown, text, _last_duration, default)


def _last_duration(texts: Sequence[str]) -> float:
    from serfmp.text.durations import parse_duration

    return parse_duration(texts[-1])


def format_flag(formats: Sequence[str] = FORMATS) -> Flag[str]:
    """Return the flag `-format`, which many commands have."""
    return flag("format=text", f"Output format: {', '.join(formats[:-1])} or {formats[-1]}.", "text", choices=formats)


def command(
    usage: str,
    options: type[OptionsT],
    *,
    examples: Sequence[str],
    flags_first: bool = False,
    prefix: str = "",
    error_code: int = 1,
    uses_stderr: bool = False,
) -> Callable[[Callable[[OptionsT, list[str]], int | None]], Subcommand[OptionsT]]:
    """Return a decorator that makes a function a `Subcommand`. Its docstring is the help.

    The function gets the options and the words, and returns the exit code; None is 0. `examples` are command lines for
    the help. `flags_first`: the first word ends the flags, as in Serf. `prefix` precedes errors, and `error_code`
    is the exit code after them. `uses_stderr`: errors go to stderr; Serf prints most of them to stdout.
    """
    return lambda run: Subcommand(
        run,
        usage,
        options,
        examples,
        flags_first=flags_first,
        prefix=prefix,
        error_code=error_code,
        uses_stderr=uses_stderr,
    )


class Subcommand(Generic[OptionsT]):
    """A command with its flags and its help; see `command`."""

    def __init__(
        self,
        run: Callable[[OptionsT, list[str]], int | None],
        usage: str,
        options: type[OptionsT],
        examples: Sequence[str],
        *,
        flags_first: bool,
        prefix: str,
        error_code: int,
        uses_stderr: bool,
    ) -> None:
        self.run = run
        self.usage = usage
        self.examples = examples
        self.flags_first = flags_first
        self.prefix = prefix
        self.error_code = error_code
        self.uses_stderr = uses_stderr
        self.flags = {name: found for found in options.flags() for name in (found.name, found.alias) if name}
        """The flags by their names without dash."""
        self._options = options

    def parse(self, args: Sequence[str]) -> tuple[OptionsT, list[str]]:
        """Return the options and the words. Raise `FlagError` with all invalid flags."""
        words: list[str] = []
        given: dict[str, list[str]] = {}
        errors: list[str] = []
        rest = deque(args)
        while rest and (not self.flags_first or _is_flag(rest[0])):
            word = rest.popleft()
            if not _is_flag(word):
                words.append(word)
                continue
            if word == "--":
                break
            try:
                _read_flag(word, rest, self.flags, given)
            except FlagError as error:
                errors.append(str(error))
        if errors:
            raise FlagError("\n".join(errors))
        for found in self.flags.values():
            if found.variable and found.name not in given and (text := os.environ.get(found.variable)):
                found.value([text])
                given[found.name] = [text]
        return self._options(given), [*words, *rest]

    def warnings(self, args: list[str], words: list[str]) -> Iterator[str]:
        """Yield warnings about arguments that Serf reads otherwise than their user may expect.

        `words` is what `parse` returned for `args`. Raise `UsageError` for words that a command of ours does not have.
        """
        unread = self.unread_flags(args, words)
        for word in unread:
            yield f"'{word}' is not read as a flag, because it follows '{words[0]}'; put flags first"
        if words and self.usage.split()[1:] in ([], ["[options]"]):
            if not self.flags_first:
                raise UsageError("This command has no arguments.")
            for word in words:
                if word not in unread:
                    yield f"'{word}' is ignored, because this command has no arguments"
        elif words[:1] in (["true"], ["false"]) and self.flags_first:
            before = args[: len(args) - len(words)][-1:]
            option = self.flags.get(before[0].lstrip("-")) if before else None
            if option is not None and option.is_boolean:
                yield f"'{words[0]}' is not read as the value of {before[0]}; write {before[0]}={words[0]}"

    def unread_flags(self, args: list[str], words: list[str]) -> list[str]:
        """Return words that look like flags of this command, but are not read as such, because they follow a word.

        `words` is what `parse` returned for `args`. Words after `--` are not reported.
        """
        start = len(args) - len(words)
        if not self.flags_first or args[start - 1 : start] == ["--"]:
            return []
        return [word for word in words if word.startswith("-") and _split_flag(word)[0] in self.flags]

    def short_help_text(self) -> str:
        """Return usage and examples, and the command that prints the whole help."""
        examples = [f"  {line}" for line in self.examples]
        more = f"All options: serfmp help {self.usage.split()[0]}"
        return "\n".join([f"Usage: serfmp {self.usage}", "", *examples, "", more])

    def paragraphs(self) -> list[str]:
        """Return the description of the command, with each paragraph on one line."""
        return [" ".join(paragraph.split()) for paragraph in (self.run.__doc__ or "").split("\n\n")]

    def flag_texts(self) -> list[tuple[str, str]]:
        """Return each flag as the help shows it, with its description, except those of `serfmp help rpc`."""
        return [
            (f"-{name}{found.shown.removeprefix(found.name)}", f"Same as -{found.name}.")
            if name == found.alias
            else (f"-{found.shown}", found.help)
            for name, found in self.flags.items()
            if found not in self._options.hidden()
        ]

    def help_text(self) -> str:
        """Return the help, without a newline at the end."""
        import textwrap

        lines = [f"Usage: serfmp {self.usage}", ""]
        for paragraph in self.paragraphs():
            lines += [textwrap.fill(paragraph, HELP_WIDTH, initial_indent="  ", subsequent_indent="  "), ""]
        title = "Examples:" if len(self.examples) > 1 else "Example:"
        lines += [title, "", *(f"  {line}" for line in self.examples), ""]
        entries = self.flag_texts()
        if entries:
            lines += ["Options:", ""]
        for shown, text in entries:
            start = f"  {shown}"
            body = textwrap.wrap(text, HELP_WIDTH - HELP_INDENT, break_on_hyphens=False)
            if len(start) + 2 > HELP_INDENT:
                lines.append(start)
                start = ""
            lines += [f"{start if number == 0 else '':{HELP_INDENT}}{line}" for number, line in enumerate(body)]
        if self._options.hidden():
            lines += ["", RPC_HELP] if entries else [RPC_HELP]
        return "\n".join(lines).rstrip()


def _read_flag(word: str, rest: deque[str], options: Mapping[str, Flag[object]], given: dict[str, list[str]]) -> None:
    """Add the text of a flag to `given`. A value in the next word is removed from `rest`. Raise `FlagError`."""
    name, equals, value = _split_flag(word)
    if not name or name.startswith("-"):
        raise FlagError(f"bad flag syntax: {word}")
    option = options.get(name)
    if option is None:
        if not equals and rest and not _is_flag(rest[0]):
            rest.popleft()  # probably its value, which would end the flags
        raise FlagError(f"flag provided but not defined: -{name}{suggestion(name, options, '-')}")
    if not equals and option.bare and (not rest or _is_flag(rest[0])):
        value = option.bare
    elif not equals:
        if not option.is_boolean and not rest:
            raise FlagError(f"flag needs an argument: -{name}")
        value = "true" if option.is_boolean else rest.popleft()
    option.value([value])
    given.setdefault(option.name, []).append(value)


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
