"""Joins: exchanges of state with the addresses that a user names.

An address is `[name/]host[:port]`, with brackets around an IPv6 address that has a port. Without a port, the own port
is used. `srv:NAME[@SERVER[:PORT]]` names DNS service records, which Serf does not know; they are looked up for each
join.

Joins are carried out one after another, and so are the addresses of a join, with every address that a name resolves to.
A join succeeds if one address answered. Otherwise its error lists all reasons, in Serf's form.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from typing import Final, NamedTuple

from serfmp.detector.effects import Endpoint, Resolve
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.push_pull import PushPull
from serfmp.errors import UserError
from serfmp.escaping import visible
from serfmp.wire.address import SRV_SCHEME, from_text, to_text

PORT_LIMIT: Final = 1 << 16

Joined = Callable[[int, str], None]
"""Called when a join ends: number of addresses that answered, and an error text if there was none."""


class JoinAddress(NamedTuple):
    """A parsed address."""

    host: str
    port: int
    literal: bool
    """Whether the host is an IP address, which need not be resolved."""


def parse_join_address(text: str, default_port: int) -> JoinAddress:
    """Parse `[name/]host[:port]`, or `srv:NAME…`, whose host is the whole text.

    Raise `UserError` with the reason that Serf logs.
    """
    if text.startswith(SRV_SCHEME):
        if text.removeprefix(SRV_SCHEME).partition("@")[0] == "":
            raise UserError("no name of service records behind 'srv:'")
        return JoinAddress(text, default_port, literal=False)
    name, slash, rest = text.partition("/")
    if not slash:
        rest = text
    elif not name:
        raise UserError("empty node name provided")
    has_port = rest.rfind(":") > rest.rfind("]") if rest.startswith("[") else rest.count(":") == 1
    host, port = rest, default_port
    if has_port:
        host, _, number = rest.rpartition(":")
        port = _parse_port(number)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if not host:
        raise UserError(f"no host in the address '{text}'")
    try:
        host, literal = to_text(from_text(host)), True
    except UserError:
        literal = False
    return JoinAddress(host, port, literal)


def _parse_port(number: str) -> int:
    if not (number.isascii() and number.isdigit()):
        raise UserError(f'strconv.ParseUint: parsing "{number}": invalid syntax')
    if int(number) >= PORT_LIMIT:
        raise UserError(f'strconv.ParseUint: parsing "{number}": value out of range')
    return int(number)


def combine_errors(errors: list[str]) -> str:
    """Return several errors as one text, in the form that Serf prints."""
    if not errors:
        return ""
    count = "1 error" if len(errors) == 1 else f"{len(errors)} errors"
    return f"{count} occurred:\n" + "".join(f"\t* {visible(error)}\n" for error in errors) + "\n"


class _Outcome(NamedTuple):
    """The result of an exchange of state, or of the resolution of a name."""

    error: str
    addresses: tuple[str, ...] = ()


class Joiner:
    """Carries out joins, one at a time."""

    def __init__(self, context: Context, push_pull: PushPull) -> None:
        self._context = context
        self._push_pull = push_pull
        self._joins: deque[Generator[None, _Outcome, None]] = deque()
        """The running join, and those that wait for its end."""
        self._resolving: Resolve | None = None

    def join(self, addresses: tuple[str, ...], started: Callable[[], None], joined: Joined) -> None:
        """Join these addresses. `started` is called when earlier joins have ended, `joined` with the result."""
        self._joins.append(self._run(addresses, started, joined))
        if len(self._joins) == 1:
            self._continue(None)

    def _continue(self, result: _Outcome | None) -> None:
        """Continue the running join with the result for which it waits. After its end, start the next one."""
        while self._joins:
            try:
                if result is None:
                    next(self._joins[0])
                else:
                    self._joins[0].send(result)
                return
            except StopIteration:
                self._joins.popleft()
                result = None

    def _run(
        self, addresses: tuple[str, ...], started: Callable[[], None], joined: Joined
    ) -> Generator[None, _Outcome, None]:
        """Carry out a join. Each `yield` waits for the result of a request."""
        started()
        contacted, errors = 0, []
        for text in addresses:
            try:
                endpoints = yield from self._find_endpoints(text)
            except UserError as fault:
                errors.append(f"Failed to resolve {text}: {fault}")
                self._context.log("WARN", "memberlist", errors[-1])
                continue
            for host, port in endpoints:
                self._push_pull.exchange((host, port), lambda error: self._continue(_Outcome(error)), join=True)
                error, _ = yield
                if error:
                    self._context.log("DEBUG", "memberlist", f"Failed to join {host}:{port}: {error}")
                    errors.append(f"Failed to join {host}: {error}")
                else:
                    contacted += 1
        joined(contacted, "" if contacted else combine_errors(errors))

    def _find_endpoints(self, text: str) -> Generator[None, _Outcome, list[Endpoint]]:
        """Return the endpoints of an address. Raise `UserError` if there are none."""
        host, port, literal = parse_join_address(text, self._context.config.port)
        if literal:
            return [(host, port)]
        self._resolve(host, port)
        error, found = yield
        if not found:
            raise UserError(error or "no address")
        if host.startswith(SRV_SCHEME):
            return [parse_join_address(each, port)[:2] for each in found]
        return [(each, port) for each in found]

    def _resolve(self, host: str, port: int) -> None:
        self._resolving = Resolve(self._context.next_token(), host, port)
        self._context.effects.append(self._resolving)

    def resolved(self, token: int, addresses: tuple[str, ...], error: str) -> None:
        """Handle the addresses of a name, or the error."""
        if self._resolving is not None and self._resolving.token == token:
            self._resolving = None
            self._continue(_Outcome(error, addresses))

    def resolve_again(self) -> None:
        """Resolve the present name again, because the process that resolved it has ended."""
        if self._resolving is not None:
            self._resolve(self._resolving.host, self._resolving.port)
