"""`serfmp help`: prints the help of a command, or of the flags for the connection to the agent."""

from __future__ import annotations

import click

from serfmp.cli.catalog import COMMANDS, command_list, load_command
from serfmp.cli.command import Command
from serfmp.cli.connection import rpc_options
from serfmp.cli.flags import offer
from serfmp.cli.output import say
from serfmp.errors import UserError, suggestion
from serfmp.text.escaping import visible


@click.command(
    "help", cls=Command, usage="[command]", flags_first=True, examples=["serfmp help members", "serfmp help rpc"]
)
@click.argument("words", nargs=-1, shell_complete=offer([*COMMANDS, "rpc"]))
def run(words: tuple[str, ...]) -> None:
    """Print the help of a command, or the list of commands. The topic rpc describes the flags for the connection to
    the agent, which most commands have.
    """
    if not words:
        say(command_list())
    elif words[0] == "rpc":
        say(rpc.help_text())
    elif words[0] in COMMANDS:
        say(load_command(words[0]).help_text())
    else:
        similar = suggestion(words[0], COMMANDS)
        raise UserError(f"Unknown command: {visible(words[0])}{similar}. serfmp help lists all commands.")


@click.command(
    "command",
    cls=Command,
    examples=[
        "serfmp members -rpc-addr=10.0.0.5:7373",
        "SERF_RPC_ADDR=unix:///run/serfmp/rpc.sock serfmp members",
        "serfmp members -rpc-addr=tls://web1:7373 -rpc-tls-ca=ca.pem",
    ],
)
@rpc_options
def rpc() -> None:
    """Commands talk to an agent over its RPC server. These flags choose the agent and secure the connection. All
    commands have them, except agent, completion, help, init, keygen and version. A flag overrides its environment
    variable. If neither is set, the agent's own SERFMP_RPC_ADDR, SERFMP_RPC_AUTH and SERFMP_RPC_AUTH_FILE apply.
    """


for _option in rpc.flags.values():
    _option.hidden = False  # this topic is their help
