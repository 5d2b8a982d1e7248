"""Decides which users control an agent without a token, and tells the others how to gain control.

An *operator* is the host's root, the agent's user, or a user who was listed in the agent's group at the last start or
reload. An agent with a gossip key or a token obeys only its operators. Without either it obeys everybody, as Serf does:
a refusal would protect nothing, because any user could start another agent and send the event by gossip.

A client's user is a uid from `serfmp.system.sockets.client_user`, or None if the client is not on this host.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from serfmp.config.settings import DEFAULT_RPC_ADDRESS, AgentConfig
from serfmp.system.files import own_user, read_own_group
from serfmp.system.sockets import UNKNOWN_USER, UNMAPPED_USER
from serfmp.system.user import is_root_of_host
from serfmp.text.addresses import CONTROL_SOCKET
from serfmp.text.quoting import shell_line

if TYPE_CHECKING:
    from serfmp.model.questions import Body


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
    # Rootless Podman connects to a published port as the container's root, on behalf of any client.
    return user in {own_user(), *config.group_members} or (user == 0 and is_root_of_host())


def advise_user(config: AgentConfig, user: int | None) -> str:
    """Return the rest of a refusal that begins with "... needs": who controls the agent, and how `user` can.

    The text has the uid, and leaves the name to the reader's shell, because looking it up could block on LDAP. It
    advises the group before `rpc_auth`, which makes every reader need a token, too.
    """
    if user is None:
        return "the rpc_auth token, because this client is on another host, behind NAT or already gone"
    if config.control_socket:
        return _advise_control_socket(config, user)
    if user == UNKNOWN_USER:
        cause = "because this system does not tell the agent who is connected (it lacks sock_diag)"
        return f"a control socket or a token, {cause}. Set control_socket, or set rpc_auth and send it"
    if user == 0:  # not the group: that would also admit the clients that a container engine forwards
        who = f"the agent's user (uid {own_user()}), not the root of a user namespace"
        others = "set rpc_auth and send it, or set control_socket, which the serfmp command can use but serf cannot"
        return f"{who}. Run it as that user, with runuser -u $(id -nu {own_user()}) -- COMMAND. Or {others}"
    who = f"root or the agent's user (uid {own_user()}), not {describe_user(user)}"
    if not (add_user := _add_to_group(config, user)):
        return f"{who}. Run it as one of them, or set rpc_auth and send it"
    flags = [] if config.rpc_addr == DEFAULT_RPC_ADDRESS else [f"-rpc-addr={config.rpc_addr}"]
    # Over TLS, `serfmp reload` would need the path of the CA, which the agent does not know.
    reload = f"kill -HUP {os.getppid()}" if config.rpc_tls_cert else shell_line("serfmp", "reload", *flags)
    remedy = f"{add_user} && {reload}"
    return f"{who}. Add the user to the agent's group, or else set rpc_auth. To add the user, run as root: {remedy}"


def describe_user(user: int) -> str:
    """Return how a message calls a client's user."""
    names = {UNMAPPED_USER: "a user outside the agent's user namespace", UNKNOWN_USER: "an unknown user"}
    return names.get(user, f"uid {user}")


def _add_to_group(config: AgentConfig, user: int) -> str:
    """Return the command that adds a user to the agent's group, or "" if that would not help."""
    if not config.group_name or user in {UNMAPPED_USER, UNKNOWN_USER}:
        return ""
    return f"{shell_line('usermod', '-aG', config.group_name)} $(id -nu {user})"


def _advise_control_socket(config: AgentConfig, user: int) -> str:
    root, command = "root (sudo)", "the serfmp command or Client(), without an address or SERF_RPC_ADDR"
    if config.control_socket != CONTROL_SOCKET:  # commands find only the default socket, even with sudo
        root, command = "root", f"the serfmp command with {shell_line(f'-rpc-addr=unix://{config.control_socket}')}"
    way = f"{root} or the agent's group at the control socket, or the rpc_auth token"
    way += f", but {describe_user(user)} connected to {config.rpc_addr}"
    if user == 0 or _is_trusted(config, user):
        return f"{way}. Use {command}, or set rpc_auth and send it"
    add_user = _add_to_group(config, user)
    remedy = add_user and f". To admit the user from the next login, run as root: {add_user}"
    return f"{way}. As root, use {command}{remedy}"
