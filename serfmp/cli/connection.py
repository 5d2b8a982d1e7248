"""The connection to an agent: flags and errors that most commands share.

TLS is used with `-rpc-tls`, any of the other `-rpc-tls-…` flags, or an address `tls://…`. `-rpc-tls=false` overrides
environment variables.
"""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click
from click.core import ParameterSource

from serfmp.cli.flags import UsageError, boolean, duration, offer_paths
from serfmp.client import Client, ClientError, DeadlineError, Query
from serfmp.client.advice import connecting_with
from serfmp.client.dial import DEFAULT_ADDRESS
from serfmp.client.environment import choose_token, find_address, find_agent_token
from serfmp.client.errors import ErrorKind
from serfmp.errors import UserError
from serfmp.text.addresses import CONTROL_SOCKET, TLS_SCHEME, port_number, split_host_port, unix_path

if TYPE_CHECKING:
    from serfmp.client import QueryAnswer, Tls

TIMEOUT_S: Final = 120.0
"""Default of `-rpc-timeout` in seconds. An agent answers even a join within 60 s."""


ADDRESS_FORMS: Final = f"The RPC address must be host:port, such as {DEFAULT_ADDRESS}, and not an HTTP URL."
NO_AGENT: Final = "No agent is reachable there: start one (serfmp agent), or specify another with -rpc-addr=HOST:PORT."


class RpcOptions(NamedTuple):
    """The values of the `-rpc-…` flags, which select the agent and secure the connection."""

    addr: str
    auth: str
    auth_file: str
    timeout: float
    tls: bool | None
    """Whether to use TLS. None: infer it from the address and the other flags."""
    tls_ca: str
    tls_cert: str
    tls_key: str
    tls_server_name: str


_rpc_flag = functools.partial(click.option, hidden=True, default="")

_RPC_FLAGS: Final = (
    _rpc_flag(
        "-rpc-addr",
        metavar=DEFAULT_ADDRESS,
        default=DEFAULT_ADDRESS,
        envvar="SERF_RPC_ADDR",
        help="Address of the agent's RPC server: host:port, tls://host:port or unix:///path. Default: "
        f"{CONTROL_SOCKET} if accessible, otherwise {DEFAULT_ADDRESS}",
    ),
    _rpc_flag("-rpc-auth", metavar='""', envvar="SERF_RPC_AUTH", help="Token that the agent requires"),
    _rpc_flag(
        "-rpc-auth-file",
        metavar="path",
        shell_complete=offer_paths,
        envvar="SERF_RPC_AUTH_FILE",
        help="File whose first line is the token. Reread on each connection",
    ),
    _rpc_flag(
        "-rpc-timeout",
        metavar="2m",
        type=duration,
        default=TIMEOUT_S,
        help="Timeout for each response from the agent. 0: unlimited. Default: 2m.",
    ),
    _rpc_flag(
        "-rpc-tls",
        type=boolean,
        default=None,
        envvar="SERF_RPC_TLS",
        help="Use TLS. Implied by a tls://host:port address and the flags below",
    ),
    _rpc_flag(
        "-rpc-tls-ca",
        metavar="path",
        shell_complete=offer_paths,
        envvar="SERF_RPC_TLS_CA",
        help="CA bundle (PEM) for verifying the agent's certificate. Default: the system's",
    ),
    _rpc_flag(
        "-rpc-tls-cert",
        metavar="path",
        shell_complete=offer_paths,
        envvar="SERF_RPC_TLS_CERT",
        help="Client certificate (PEM), for agents that require mutual TLS",
    ),
    _rpc_flag(
        "-rpc-tls-key",
        metavar="path",
        shell_complete=offer_paths,
        envvar="SERF_RPC_TLS_KEY",
        help="Client private key (PEM). Default: read from the certificate file",
    ),
    _rpc_flag(
        "-rpc-tls-server-name",
        metavar="name",
        envvar="SERF_RPC_TLS_SERVER_NAME",
        help="Host name that the agent's certificate must have. Default: the host of -rpc-addr",
    ),
)
"""The connection flags. They are hidden, because `serfmp help rpc` describes them once for all commands."""


def rpc_options(run: Callable[..., int | None]) -> Callable[..., int | None]:
    """Declare the flags for the connection. The function gets their values in one argument, `rpc`."""

    @functools.wraps(run)  # also takes over the parameters that have been declared so far
    def run_with_rpc(**values: Any) -> int | None:
        rpc = take_rpc_options(values)
        source_of = click.get_current_context().get_parameter_source
        is_inherited = source_of("rpc_auth") is ParameterSource.ENVIRONMENT
        if is_inherited and source_of("rpc_auth_file") is ParameterSource.COMMANDLINE:  # a flag wins over a variable
            rpc = rpc._replace(auth="")
        with connecting_with(_list_flags(rpc)):
            return run(rpc=rpc, **values)

    for declare in reversed(_RPC_FLAGS):  # decorators apply from the bottom up
        declare(run_with_rpc)
    return run_with_rpc


def _list_flags(rpc: RpcOptions) -> list[str]:
    """Return the flags with which a suggested command reaches the same agent. A token is never among them."""
    context = click.get_current_context()
    given = {name for name in rpc._fields if context.get_parameter_source(f"rpc_{name}") is ParameterSource.COMMANDLINE}
    # Remedies get pasted into other shells, which may not have the variable.
    has_remedies = context.command.name in {"doctor", "rollout"}
    if has_remedies and context.get_parameter_source("rpc_addr") is ParameterSource.ENVIRONMENT:
        given.add("addr")
    values = rpc._asdict() | {"tls": str(rpc.tls).lower()}
    return [f"-rpc-{name.replace('_', '-')}={values[name]}" for name in sorted(given - {"auth", "timeout"})]


def take_rpc_options(values: dict[str, Any]) -> RpcOptions:
    """Pop the connection flags from click's parsed `values`, and return them."""
    rpc = RpcOptions._make(values.pop(f"rpc_{field}") for field in RpcOptions._fields)
    return _add_variables_of_agent(rpc)


def _add_variables_of_agent(rpc: RpcOptions) -> RpcOptions:
    """Default the address and token to the agent's `SERFMP_RPC_…` variables, unless a flag or `SERF_RPC_…` is set."""
    context = click.get_current_context(silent=True)

    def is_given(name: str) -> bool:
        source = context.get_parameter_source(name) if context else None
        return source in {ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT}

    if rpc.addr == DEFAULT_ADDRESS and not is_given("rpc_addr"):
        rpc = rpc._replace(addr=find_address(has_tls=_has_tls(rpc)))
    if not (rpc.auth or rpc.auth_file or is_given("rpc_auth")):
        token, path = find_agent_token()
        rpc = rpc._replace(auth=token, auth_file=path)
    return rpc


@contextmanager
def explained(action: str) -> Iterator[None]:
    """Turn a `ClientError` into a `UserError` that begins with `action`."""
    try:
        yield
    except UserError:  # a `RolloutError` is both, and explains itself
        raise
    except ClientError as error:
        context = click.get_current_context(silent=True)
        has_token = context and (context.params.get("rpc_auth") or context.params.get("rpc_auth_file"))
        if has_token and error.kind is ErrorKind.UNAUTHENTICATED:
            raise UserError(f"{action}: {error}; read access requires the read_token or rpc_auth token") from error
        if error.kind in {ErrorKind.UNREACHABLE, ErrorKind.REFUSED, ErrorKind.NO_SOCKET, ErrorKind.HUNG_UP}:
            if context and _is_malformed(context.params.get("rpc_addr") or DEFAULT_ADDRESS):
                raise UsageError(f"{action}: {error}", advice=ADDRESS_FORMS, command="help", words=["rpc"]) from error
            raise UsageError(f"{action}: {error}", advice=NO_AGENT, command="doctor") from error
        raise UserError(f"{action}: {error}") from error


def _is_malformed(address: str) -> bool:
    try:
        if unix_path(address) is None:
            port_number(split_host_port(address.removeprefix(TLS_SCHEME))[1])
    except UserError:
        return True
    return False


def limit_of(rpc: RpcOptions) -> float | None:
    """Return `-rpc-timeout` in seconds, or None for no limit. Raise `UserError` if it is negative."""
    limit = rpc.timeout
    if limit < 0:
        raise UserError(f"Invalid -rpc-timeout: {limit:g}s is negative; use 0 for no limit")
    return limit or None


def _has_tls(rpc: RpcOptions) -> bool:
    return any((rpc.tls_ca, rpc.tls_cert, rpc.tls_key, rpc.tls_server_name)) if rpc.tls is None else rpc.tls


def tls_of(rpc: RpcOptions) -> "Tls | None":
    """Return the TLS settings, or None without TLS. Raise `UserError` if flags and address disagree."""
    if rpc.tls is False and rpc.addr.startswith(TLS_SCHEME):
        raise UserError(f"Invalid -rpc-tls: the address '{rpc.addr}' requires TLS; for plaintext, use host:port")
    if not _has_tls(rpc):
        return None
    from serfmp.client.tls import Tls

    return Tls(rpc.tls_ca, rpc.tls_cert, rpc.tls_key, rpc.tls_server_name)


def token_of(rpc: RpcOptions) -> str:
    """Return the token; empty if there is none. Raise `ConnectError` if its file cannot be read."""
    return choose_token(rpc.auth, rpc.auth_file)


def connect(rpc: RpcOptions) -> Client:
    """Connect to the agent that the flags name. Raise `ClientError` if that fails."""
    client = Client(rpc.addr, auth=token_of(rpc), limit_s=limit_of(rpc), tls=tls_of(rpc), connect_wait_s=0.0)
    # The steps of a command build on each other, so it must not go on with another agent unless it expects that.
    client.reconnect, client.auth_file = False, "" if rpc.auth else rpc.auth_file
    client.keep_to_one_thread()
    return client


def connected(rpc: RpcOptions) -> Client:
    """Return a connection to the agent that the flags name, for `with`. Raise `UserError` if that fails."""
    with explained("Error connecting to Serf agent"):
        return connect(rpc)


def answers(query: Query, limit_s: float | None) -> Iterator["QueryAnswer"]:
    """Iterate over the answers to a query. Raise `DeadlineError` after `limit_s` seconds without one."""
    while (answer := query.next_answer(limit_s)) is not None:
        yield answer
    if not query.done:
        raise DeadlineError(f"timed out after {limit_s:g} s without a response")
