"""The list of commands. The module of a command is imported only when the command is needed."""

from __future__ import annotations

import importlib
from typing import Final

import click

from serfmp.cli.command import Command

COMMANDS: Final = {
    "agent": "Run an agent: one node of a cluster",
    "bus": "Print the addresses or the messages of the monitor bus",
    "completion": "Print a script with which the shell completes commands",
    "config": "Show the configuration of the running agent",
    "containers": "Register the labeled containers of Docker or Podman",
    "doctor": "Find out why an agent cannot reach its cluster",
    "drain": "Announce the services of the agent's node as down",
    "event": "Send a user event to all nodes",
    "force-leave": "Change the state of a failed node to left",
    "handlers": "Show event handlers and the results of their last runs",
    "help": "Print the help of a command",
    "info": "Show name, handlers, times and queues of the agent",
    "init": "Set up this host as the first or a further member of a cluster",
    "join": "Join a cluster",
    "keygen": "Print a new gossip encryption key",
    "keys": "List, install, use and remove keys of the whole cluster",
    "leave": "Leave the cluster and stop the agent",
    "members": "List the members of the cluster",
    "monitor": "Print the agent's log and events until interrupted",
    "query": "Send a query to the cluster and print the responses",
    "reachability": "Check whether gossip reaches all nodes",
    "reload": "Read the agent's configuration files again",
    "render": "Write configuration files from members, services and values",
    "rollout": "Run a handler on the nodes, a few at a time",
    "rtt": "Estimate the round-trip time between two nodes",
    "services": "List the instances of services with their health, and register them",
    "tags": "Change the tags of the agent's node",
    "top": "Show a live view of an agent",
    "undrain": "End the drain of the agent's node",
    "uptime": "Print the time since the start of the agent",
    "value": "Write, read, verify, export and import retained values",
    "version": "Print the version",
    "why": "Show the observations that led to a node's state",
}
"""Commands with their descriptions. Each is a module of this package, with `_` for `-`."""

COMPLETION_VARIABLE: Final = "_SERFMP_COMPLETE"
"""Set by the script of `serfmp completion` when the shell wants to complete a command line."""


class Catalog(click.Group):
    """The group of all commands. It lists them without importing them."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002  click's name
        """Return the names of the commands."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> Command | None:  # noqa: ARG002  click's name
        """Import and return a command, if there is one of this name."""
        return load_command(cmd_name) if cmd_name in COMMANDS else None


CATALOG: Final = Catalog("serfmp", add_help_option=False)


def command_list() -> str:
    """Return the list of commands."""
    width = max(map(len, COMMANDS))
    rows = [f"    {name:{width}}    {text}" for name, text in COMMANDS.items()]
    return "\n".join(["Usage: serfmp [--version] [--help] <command> [<args>]", "", "Available commands are:", *rows])


def load_command(name: str) -> Command:
    """Import the module of a command, and return the command."""
    command: Command = importlib.import_module(f"serfmp.cli.{name.replace('-', '_')}").run
    return command
