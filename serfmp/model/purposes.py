"""What a token allows. Each RPC command and HTTP route names the purposes that may use it."""

from enum import Flag, auto


class Purpose(Flag):
    """A set of purposes. A request is allowed if those of its token and of its command have one in common."""

    NONE = 0
    READ = auto()
    """See the state of the cluster."""
    REGISTER = auto()
    """Change and see the registrations of the agent's node."""
    CONTROL = auto()
    """Everything else. Only `rpc_auth` has it."""
    ALL = READ | REGISTER | CONTROL
