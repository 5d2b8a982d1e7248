"""The second half of agent startup. Its imports are slow, so the RPC sockets are bound before it is loaded."""

from serfmp.agent.binder import EarlySockets
from serfmp.agent.socket_store import SocketStore
from serfmp.agent.supervisor import run_agent
from serfmp.cli.agent_config import configure
from serfmp.cli.output import say, try_flush
from serfmp.config.source import ConfigSource


def start_agent(source: ConfigSource, early: EarlySockets, store: SocketStore) -> int:
    """Run an agent from already loaded configuration. Return its exit code, or raise `UserError` if it cannot start."""
    config = configure(source, say, starts=True)
    try_flush()  # the agent bypasses this buffer, so the warnings would appear only when it exits
    return run_agent(config, source, early, store)
