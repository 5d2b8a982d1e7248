"""Prepares the supervisor for its forks: imports what they will need, so that they share it.

A fork shares a page until it writes to it, and Python writes reference counts into the objects that it uses. An import
uses many objects of the interpreter and of other modules. So in a fork it takes three times the memory of its module.
"""

from __future__ import annotations

import gc
import importlib
from typing import TYPE_CHECKING

from serfmp.agent.pinned_code import pin_code
from serfmp.model.handler_specs import SocketProbe
from serfmp.process import frame_codec
from serfmp.system.children import CAN_FORK
from serfmp.system.host import trim_heap

if TYPE_CHECKING:
    from collections.abc import Iterator

    from serfmp.agent.roles import Role
    from serfmp.config.settings import AgentConfig


def prepare_forks(roles: list[Role], config: AgentConfig) -> None:
    """Import the modules of the roles and of the configured features, and return free memory to the system.

    `serfmp.cli.agent` has disabled the garbage collector until now.
    """
    if config.start_method == "fork" and CAN_FORK:
        for module in (*(role.module for role in roles), *_list_features(config)):
            importlib.import_module(module)
    frame_codec.prepare_decoding()
    pin_code(config)
    trim_heap()
    gc.freeze()
    gc.enable()


def _list_features(config: AgentConfig) -> Iterator[str]:
    """Yield the modules that the roles import at their start with this configuration. A missing one costs memory."""
    if config.dns_addr:
        yield "serfmp.io.discovery.dns_server"
    if config.http_addr:
        yield "serfmp.io.discovery.http_api"
    if config.services or config.orchestration or config.registration:
        yield "serfmp.events.checks"
    if any(isinstance(check.handler.action, SocketProbe) for service in config.services for check in service.checks):
        yield "serfmp.events.executors.probe"
    if config.orchestration:
        yield "serfmp.detector.values.retained"
        yield "serfmp.io.rpc.value_commands"
        yield "serfmp.events.values.runs"
        yield "serfmp.events.rollouts"
    if config.registration:
        yield "serfmp.detector.services.registry"
        yield "serfmp.detector.services.exchange"
        yield "serfmp.detector.services.own_record"
        yield "serfmp.io.rpc.registry_commands"
    if config.orchestration and config.registration:
        yield "serfmp.events.registered_health"
