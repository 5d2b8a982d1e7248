"""Decides which users control an agent without a token, and tells the others how to gain control.

An *operator* is root, the agent's user, or a user who was listed in the agent's group at the last start or reload. An
agent with a gossip key or a token obeys only its operators. Without either it obeys everybody, as Serf does: a refusal
would protect nothing, because any user could start another agent and send the event by gossip.

A client's user is a uid from `serfmp.system.sockets.client_user`, or None if the client is not on this host.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from serfmp.config.settings import DEFAULT_RPC_ADDRESS, AgentConfig
from serfmp.system.files import own_user, read_own_group
from serfmp.text.addresses import CONTROL_SOCKET
from serfmp.text.quoting import shell_line

if TYPE_CHECKING:
    from serfmp.model.questions import Body

_NOBODY: Final = 65534
"""The uid of `nobody`, and of every user whom the agent's user namespace does not map. No group helps those."""


def has_secret(config: AgentConfig) -> bool:
    """Return whether the agent has a gossip key or a token. The token files must already be read into `config`."""
    has_token = config.rpc_auth or config.read_token or config.register_token or config.file_tokens
    return bool(config.encrypt_key or config.keyring_file or has_token)


def read_operators(config: AgentConfig) -> dict[str, Body]:
    """Look up the agent's group, unless the agent obeys everybody. Return the fields for the configuration."""
    name, members = read_own_group() if has_secret(config) or config.control_socket else ("", ())
    return {"group_name": name, "group_members": members}


def is_operator(config: AgentConfig, user: int | None) -> bool:
    """Return whether a user may control the agent, as far as neither `rpc_auth` nor a control socket forbids it."""
    return not has_secret(config) or _is_trusted(config, user)


def _is_trusted(config: AgentConfig, user: int | None) -> bool:
    return user in {0, own_user(), *config.group_members}


def advise_user(config: AgentConfig, user: int | None) -> str:
    """Return the rest of a refusal that begins with "... needs": who controls the agent, and how `user` can.

    The text has the uid, and leaves the name to the reader's shell, because looking it up could block on LDAP. It
    advises the group before `rpc_auth`, which makes every reader need a token, too.
    """
    if user is None:
        return "the rpc_auth token, because this client is on another host, behind NAT or already gone"
    may_join_group = config.group_name and user != _NOBODY
    add_to_group = f"{shell_line('usermod', '-aG', config.group_name)} $(id -nu {user})"
    if config.control_socket:
        remedy = f". To admit this user from the next login, run as root: {add_to_group}" if may_join_group else ""
        return _advise_control_socket(config, user, remedy)
    who = f"root or the agent's user (uid {own_user()}), not uid {user}"
    if not may_join_group:
        return f"{who}. Run it as one of them, or set rpc_auth and send it"
    flags = [] if config.rpc_addr == DEFAULT_RPC_ADDRESS else [f"-rpc-addr={config.rpc_addr}"]
    return f"{who}. To admit this user, run as root: {add_to_group} && {shell_line('serfmp', 'reload', *flags)}"


def _advise_control_socket(config: AgentConfig, user: int, remedy: str) -> str:
    control = config.control_socket
    # Commands find only the default socket, even with sudo.
    command = "serfmp" if control == CONTROL_SOCKET else f"serfmp with {shell_line(f'-rpc-addr=unix://{control}')}"
    way = f"the control socket or the rpc_auth token, but uid {user} connected to {config.rpc_addr}"
    if _is_trusted(config, user):
        return f"{way}. Use {command}, or set rpc_auth and send it"
    return f"{way}. Use sudo {command}{remedy}"
