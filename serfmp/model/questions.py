"""Requests between the processes of an agent, each with the type of its answer.

A request is a subclass of `Question[AnswerType]`, in any module that both sides import. The name of the class
identifies it, so two questions to one process need different names. Fields and answers may contain structs.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeAlias, TypeVar, get_args

import msgspec

if TYPE_CHECKING:
    Body: TypeAlias = int | float | str | bytes | msgspec.Struct | Sequence["Body"] | Mapping[str, "Body"] | None
    """Data that processes can send each other. Tuples and array-like structs become lists; other structs, dicts."""
else:
    Body = Any  # msgspec refuses recursive aliases

AnswerT = TypeVar("AnswerT")

Callback = Callable[[AnswerT | None, str], None]
"""Called with the answer to a question, or with None and the text of an error."""


class Question(msgspec.Struct, Generic[AnswerT], frozen=True, array_like=True):
    """Base class for requests between an agent's processes."""

    def read_answer(self, value: Body) -> AnswerT | None:
        """Convert an answer from plain data to this request's answer type. None stays None."""
        if value is None:
            return None
        (answer_type,) = get_args(vars(type(self))["__orig_bases__"][0])
        answer: AnswerT = msgspec.convert(value, answer_type, builtin_types=(bytes,))
        return answer


class SettingRow(NamedTuple):
    """A setting of a running agent."""

    key: str
    value: Body
    """The setting's value; None if it is unset and has no default."""
    source: str


class ShowConfig(Question[list[SettingRow]], frozen=True):
    """Ask the supervisor for all settings."""


class Reloaded(NamedTuple):
    """The result of a reload, and its output."""

    ok: bool
    lines: list[str]


class ReloadConfig(Question[Reloaded], frozen=True):
    """Ask the supervisor to read the configuration again."""


class DumpMetrics(Question[str], frozen=True):
    """Ask the rpc process for its metrics as text."""


class Responders(msgspec.Struct, frozen=True, array_like=True):
    """Whether any local handler or RPC client listens for a query."""

    has_handler: bool
    has_client: bool
    """Whether an RPC client subscribes to the query, and no handler has a filter for its name."""


class FindResponders(Question[Responders], frozen=True):
    """Ask the rpc process whether any handler or subscribed client listens for the query `name`."""

    name: str
