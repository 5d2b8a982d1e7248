"""`serfmp help`: prints the help of a command, or of the flags for the connection to the agent."""

from __future__ import annotations

from serfmp.cli.catalog import COMMANDS, command_list, load_command
from serfmp.cli.connection import RpcOptions
from serfmp.cli.flags import Flag, Options, command
from serfmp.cli.output import say
from serfmp.errors import UserError, suggestion
from serfmp.text.escaping import visible


@command("help [command]", Options, flags_first=True, examples=["serfmp help members", "serfmp help rpc"])
def run(_options: Options, words: list[str]) -> None:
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


class _ShownRpcOptions(RpcOptions):
    @classmethod
    def hidden(cls) -> list[Flag[object]]:
        return []


@command(
    "command [options]",
    _ShownRpcOptions,
    examples=[
        "serfmp members -rpc-addr=10.0.0.5:7373",
        "SERF_RPC_ADDR=unix:///run/serfmp/rpc.sock serfmp members",
        "serfmp members -rpc-addr=tls://web1:7373 -rpc-tls-ca=ca.pem",
    ],
)
def rpc(_options: Options, _words: list[str]) -> None:
    """Commands talk to an agent over its RPC server. These flags choose the agent and secure the connection. All
    commands have them, except agent, completion, help, keygen and version. A flag overrides its environment variable.
    """
