"""The connection to an agent: flags and errors that most commands share.

TLS is used with `-rpc-tls`, any of the other `-rpc-tls-…` flags, or an address `tls://…`. `-rpc-tls=false` overrides
environment variables.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from serfmp.cli.flags import FORMATS, Flag, Options, duration, flag, last_boolean
from serfmp.client import Client, ClientError, DeadlineError
from serfmp.client.dial import DEFAULT_ADDRESS
from serfmp.errors import UserError
from serfmp.text.addresses import TLS_SCHEME

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from typing import Final

    from serfmp.client import Query, QueryAnswer, Tls

TIMEOUT_S: Final = 120.0
"""Default of `-rpc-timeout` in seconds. An agent answers even a join within 60 s."""


class RpcOptions(Options):
    """The flags that name the agent and secure the connection. `serfmp help rpc` lists them."""

    rpc_addr = flag(
        f"rpc-addr={DEFAULT_ADDRESS}",
        "Address of the agent's RPC server: host:port, tls://host:port or unix:///path",
        DEFAULT_ADDRESS,
        env=True,
    )
    rpc_auth = flag('rpc-auth=""', "Token that the agent requires (its rpc_auth)", env=True)
    rpc_timeout = duration(
        "rpc-timeout=2m", "Maximum time to wait for each answer of the agent. 0: unlimited. Default: 2m.", TIMEOUT_S
    )
    rpc_tls = Flag[bool | None](
        "rpc-tls", "Use TLS. An address tls://host:port and the flags below imply it", last_boolean, None, env=True
    )
    rpc_tls_ca = flag(
        "rpc-tls-ca=path",
        "PEM file of authorities that may sign the agent's certificate. Default: the system's",
        env=True,
    )
    rpc_tls_cert = flag("rpc-tls-cert=path", "PEM certificate of this client, for agents that require one", env=True)
    rpc_tls_key = flag("rpc-tls-key=path", "PEM private key of this certificate. Default: in the same file", env=True)
    rpc_tls_server_name = flag(
        "rpc-tls-server-name=name",
        "Host name that the agent's certificate must have. Default: the host of -rpc-addr",
        env=True,
    )

    @classmethod
    def hidden(cls) -> list[Flag[object]]:
        """Return the flags of this class, without those of a command."""
        return RpcOptions.flags()


class explained:  # noqa: N801  used like a function, as `contextlib.suppress` is
    """A context that turns a `ClientError` into a `UserError` that begins with `action`."""

    def __init__(self, action: str) -> None:
        self._action = action

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, ClientError):
            raise UserError(f"{self._action}: {error}") from error


def require_format(form: str, known: Collection[str] = FORMATS) -> None:
    """Raise `UserError` if the command does not have this format."""
    if form not in known:
        raise UserError(f"Invalid format: {form}")


def limit_of(options: RpcOptions) -> float | None:
    """Return the seconds to wait for an answer, or None for no limit. Raise `UserError` if they are negative."""
    limit = options.rpc_timeout
    if limit < 0:
        raise UserError(f"Invalid -rpc-timeout: {limit:g}s is negative; use 0 for no limit")
    return limit or None


def tls_of(options: RpcOptions) -> Tls | None:
    """Return the TLS settings, or None without TLS. Raise `UserError` if flags and address disagree."""
    given = options.rpc_tls_ca, options.rpc_tls_cert, options.rpc_tls_key, options.rpc_tls_server_name
    wanted = options.rpc_tls
    if wanted is False and options.rpc_addr.startswith(TLS_SCHEME):
        raise UserError(f"Invalid -rpc-tls: the address '{options.rpc_addr}' needs TLS; write host:port")
    if not (any(given) if wanted is None else wanted):
        return None
    from serfmp.client.tls import Tls

    return Tls(*given)


def connect(options: RpcOptions) -> Client:
    """Connect to the agent that the flags name. Raise `ClientError` if that fails."""
    return Client(options.rpc_addr, auth=options.rpc_auth, limit_s=limit_of(options), tls=tls_of(options))


def connected(options: RpcOptions) -> Client:
    """Return a connection to the agent that the flags name, for `with`. Raise `UserError` if that fails."""
    with explained("Error connecting to Serf agent"):
        return connect(options)


def answers(query: Query, limit_s: float | None) -> Iterator[QueryAnswer]:
    """Iterate over the answers to a query. Raise `DeadlineError` after `limit_s` seconds without one."""
    while (answer := query.next_answer(limit_s)) is not None:
        yield answer
    if not query.done:
        raise DeadlineError(f"no answer within {limit_s:g} s")
