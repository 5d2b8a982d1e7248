"""`serfmp reload`."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import offer_paths
from serfmp.cli.output import say
from serfmp.client import UnsupportedError
from serfmp.errors import UserError, system_error_text
from serfmp.text.escaping import visible_lines


@click.command("reload", cls=Command, acts=True, examples=["serfmp reload"])
@click.option(
    "-pid-file",
    metavar="path",
    shell_complete=offer_paths,
    default="",
    help="Send SIGHUP to the agent with this agent.pid, a file in its runtime directory, instead of using RPC.",
)
@rpc_options
def run(rpc: RpcOptions, pid_file: str) -> int:
    """Read the agent's configuration files again. Print the changes, and those that need a restart."""
    if pid_file:
        pid = _send_signal(pid_file)
        say(f"Sent SIGHUP to the agent (pid {pid}); its log has the changes")
        return 0
    with connected(rpc) as client, explained("Error reloading"):
        try:
            result = client.reload()
        except UnsupportedError as error:
            raise UserError(f"Error reloading: {error}; send SIGHUP to this agent") from error
    for line in result.lines:
        say(visible_lines(line))  # an error can list several mistakes
    return 0 if result.ok else 1


def _send_signal(path: str) -> int:
    """Send SIGHUP to the agent that has locked this file, and return its pid. Raise `UserError` if there is none."""
    from serfmp.system import files, reload_signal

    if not reload_signal.EXISTS:
        raise UserError("Invalid -pid-file: this system has no SIGHUP; without the flag, the command uses RPC")
    try:
        with Path(path).open("r+", encoding="ascii") as file:
            with contextlib.suppress(OSError):
                files.lock_for_process(file.fileno())
                raise UserError(f"No running agent uses {path}")
            pid = int(file.read())
            # Other users can lock files of their own that contain any pid.
            if not reload_signal.send(pid, os.fstat(file.fileno()).st_uid):
                raise UserError(f"Error reading the pid file: {path} belongs to another user than pid {pid}")
            return pid
    except OSError as error:
        raise UserError(f"Error reading the pid file: {path}: {system_error_text(error)}") from error
    except ValueError as error:
        raise UserError(f"Error reading the pid file: {path} does not contain a pid") from error
