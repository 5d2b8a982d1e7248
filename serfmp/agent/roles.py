"""The kinds of process that an agent has. A new kind needs a row in `ROLES`, and a module with `main(child)`."""

from collections.abc import Callable
from typing import Final, NamedTuple

from serfmp.agent.binder import Binder, Descriptors, open_for_discovery, open_for_gossip, open_for_logger, open_for_rpc

DEFAULT_NICE: Final = 5
"""Nice value of most child processes, relative to the agent's. At 10, RPC calls take 5 s on a busy host."""


class Role(NamedTuple):
    """A kind of child process, such as gossip, rpc or worker, and how the supervisor runs it."""

    name: str
    module: str
    bind: Callable[[Binder], Descriptors | None]
    """Opens the descriptors that the process inherits. Returns None if the process is not needed."""
    nice: int = DEFAULT_NICE
    """Nice value, relative to the agent's. A negative value has no effect without the required privilege."""
    stop_stage: int = 0
    """Position in the shutdown order. The role stops after all roles with lower stages have exited."""
    is_essential: bool = False
    """Whether the agent exits if the process cannot be kept running."""
    saved_state: str = ""
    """The `Descriptors` key of the shared memory that preserves the process's state across restarts."""
    gets_events: bool = False
    """Whether the detector buffers events for the process from agent startup, before the process subscribes."""
    serves_clients: bool = False
    """Whether the process serves RPC clients, and so needs logs, monitoring reports, certificates and handlers."""
    runs_scripts: bool = False
    """Whether processes of this type are workers, which start on demand and run handlers."""

    def process_name(self, index: int) -> str:
        """Return the name of a process of this role, as in the log."""
        return f"{self.name}-{index}" if self.runs_scripts else self.name


# Gossip and detector come first on a busy host: acks must leave in time, and need a detector that runs once in 2 s.
# They outlive stage 0, so that clients get their answers and peers their acks. The logger writes the last lines of all.
ROLES: Final = {
    role.name: role
    for role in (
        Role("gossip", "serfmp.io.gossip.process", open_for_gossip, nice=-10, stop_stage=1, is_essential=True),
        Role(
            "detector",
            "serfmp.detector.process",
            lambda _binder: {},
            nice=0,
            stop_stage=1,
            is_essential=True,
            saved_state="journal",
        ),
        Role("rpc", "serfmp.io.rpc.server", open_for_rpc, gets_events=True, serves_clients=True),
        # Load balancers get answers for as long as handlers still run.
        Role("discovery", "serfmp.discovery.process", open_for_discovery, stop_stage=1),
        Role("mdns", "serfmp.io.mdns", lambda binder: {} if binder.config.discover else None),
        Role("logger", "serfmp.agent.logs.logger", open_for_logger, stop_stage=2),
        Role(
            "worker",
            "serfmp.events.worker",
            lambda _binder: None,
            saved_state="ledger",
            gets_events=True,
            runs_scripts=True,
        ),
    )
}
"""All roles by name, in the order in which they start."""
