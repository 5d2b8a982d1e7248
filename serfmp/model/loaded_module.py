"""Describes a loaded Python handler module, so that the supervisor can send it to workers."""

import msgspec

from serfmp.model.handler_specs import HandlerSpec


class LoadedModule(msgspec.Struct, frozen=True):
    """A Python handler module, as loaded at the last start or reload. `AgentConfig.python_code` holds it serialized."""

    code: bytes = b""
    """The module's search path and source text (`serfmp.handlers.loading`)."""
    interpreter: str = ""
    """The Python interpreter for the module. Empty: the agent's."""
    directory: str = ""
    """The module's directory, with symlinks resolved; empty for an installed module."""
    handlers: tuple[HandlerSpec, ...] = ()
    """The module's handlers and checks, sent together with its code so that their versions always match."""
