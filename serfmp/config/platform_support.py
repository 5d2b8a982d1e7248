"""Rejects settings that this operating system does not support. The defaults work on every system."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import structs

from serfmp.config.declarations import SettingError
from serfmp.errors import UserError
from serfmp.model.handler_specs import HandlerSpec, Render, SocketProbe, Task
from serfmp.model.questions import Body
from serfmp.model.run_policy import NO_LIMITS
from serfmp.system import files
from serfmp.system.children import CAN_FORK, REFUSAL
from serfmp.system.sockets import HAS_UNIX_SOCKETS

_UNIX: Final = ("unix:", "/")
_ANY: Final = ""

_NEEDS: Final[Mapping[str, tuple[bool, str | tuple[str, ...], str]]] = {
    "control_socket": (HAS_UNIX_SOCKETS, _ANY, "unix sockets; set rpc_auth instead"),
    "enable_syslog": (HAS_UNIX_SOCKETS, _ANY, "syslog; set log_file instead"),
    "http_addr": (HAS_UNIX_SOCKETS, _UNIX, "unix sockets; use an address such as 127.0.0.1:8500"),
    "metrics_addr": (HAS_UNIX_SOCKETS, _UNIX, "unix sockets; use an address such as 127.0.0.1:9464"),
    "monitor_group": (HAS_UNIX_SOCKETS, _ANY, "groups for the monitor bus; remove the setting"),
    "rpc_addr": (HAS_UNIX_SOCKETS, _UNIX, "unix sockets; use an address such as 127.0.0.1:7373"),
    "start_method": (CAN_FORK, "fork", "safe fork; remove the setting, or set it to exec"),
    "syslog_socket": (HAS_UNIX_SOCKETS, _ANY, "syslog; set log_file instead"),
}
"""Maps each platform-dependent setting to `(is supported, affected value prefixes, error message suffix)`."""


def validate_system(given: Mapping[str, Body]) -> None:
    """Raise `UserError` if no agent can run here, or `SettingError` for the first unsupported setting."""
    if REFUSAL:
        raise UserError(REFUSAL)
    for key, (is_able, beginning, missing) in _NEEDS.items():
        if not is_able and given.get(key) and str(given[key]).startswith(beginning):
            raise SettingError(key, f"Invalid {key}: this system has no {missing}")


def validate_limits(specs: Iterable[HandlerSpec]) -> None:
    """Raise `UserError` if a handler or check uses an option that cannot work on this host."""
    for spec in specs:
        if spec.run.limits != NO_LIMITS:
            from serfmp.system.scripts import LIMITS

            for key, value in structs.asdict(spec.run.limits).items():
                if value and key not in LIMITS:
                    raise UserError(f"Handler '{spec.title}': this system cannot set limits.{key}; remove it")
        if isinstance(spec.action, SocketProbe) and spec.action.tls and spec.action.tls.authorities:
            from serfmp.config.check_authorities import client_context

            try:
                client_context(spec.action.tls.authorities, verifies=True)
            except UserError as error:
                raise UserError(f"Invalid {spec.title}: {error}") from None
        if isinstance(spec.action, Task) and not HAS_UNIX_SOCKETS:
            raise UserError(f"Handler '{spec.title}': tasks require systemd, which this system lacks; use 'run'")
        if isinstance(spec.action, Render):
            template = json.loads(spec.action.words[-1].removeprefix("-template="))
            if fault := files.find_rights_fault(template.get("owner"), template.get("mode")):
                raise UserError(f"Handler '{spec.title}': {fault}")
