"""The names of `typing` that a plain command needs at run time, without the import of `typing`.

`typing` loads `re`, `enum`, `functools` and `contextlib`, which together take a third of the time of `serfmp members`.
So the modules on the path of such a command import these names from here, and names that stand only in annotations
under `if TYPE_CHECKING`. Type checkers see the real ones. `tests/test_loaded_modules.py` lists these modules.
"""

from __future__ import annotations

__all__ = ["TYPE_CHECKING", "Generic", "NamedTuple", "ParamSpec", "TypeVar", "overload"]

TYPE_CHECKING = False

if TYPE_CHECKING:
    from typing import Generic, NamedTuple, ParamSpec, TypeVar, overload
else:
    from collections import namedtuple

    class TypeVar:
        """A parameter of a generic class or function."""

        def __init__(self, name: str, **_constraints: object) -> None:
            self.__name__ = name

        def __typing_subst__(self, argument: object) -> object:
            return argument

    ParamSpec = TypeVar

    class Generic:
        """Base of a class that accepts parameters in brackets, as `list` does."""

        __slots__ = ()
        __class_getitem__ = classmethod(type(list[int]))

    class _NamedTupleType(type):
        def __new__(cls, name: str, bases: tuple[type, ...], body: dict[str, object]) -> type:
            if not bases:
                return super().__new__(cls, name, bases, body)
            return namedtuple(name, body["__annotations__"], module=body["__module__"])  # noqa: PYI024

    class NamedTuple(metaclass=_NamedTupleType):
        """Base of a tuple with named fields. It cannot have methods or defaults."""

    def overload(function: object) -> object:
        """Mark a signature, which the next definition replaces."""
        return function
