"""Describes how a new configuration differs from the running one, using the setting names of configuration files."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from serfmp.config.declarations import Setting
from serfmp.config.settings import SETTINGS, AgentConfig
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.questions import Body
from serfmp.process.packing import unpack
from serfmp.wire.address import join_host_port
from serfmp.wire.join_address import describe_seed

_CERTIFICATES: Final = {
    "rpc_tls_identity": "RPC certificate",
    "rpc_tls_authorities": "RPC client CA",
}
"""Maps each certificate field to its display name."""


def describe_reloaded(running: AgentConfig, new: AgentConfig, tags: Mapping[str, str]) -> list[str]:
    """Return a line for each change that a reload applies. `tags` are the node's tags after the reload."""
    lines = list(_describe_handlers(running.handlers, new.handlers))
    lines += _describe_services(running, new)
    lines += [_describe_module(module, packed) for module, packed in new.python_code.items()]
    for key, setting in SETTINGS.items():
        if setting.reload and key not in {"event_handlers", "handlers", "services", "tags"}:
            lines += _describe_setting(setting, running, new)
    lines += [f"tokens in {key}_file" for key, now in new.file_tokens.items() if now != running.file_tokens.get(key)]
    if running.group_members != new.group_members:
        lines.append(f"the users in group {new.group_name or running.group_name or 'root'}")
    for field, name in _CERTIFICATES.items():
        if getattr(running, field) != getattr(new, field):
            from serfmp.config.certificates import describe  # imports cryptography

            lines.append(f"{name}: {describe(getattr(running, field))} → {describe(getattr(new, field))}")
    for key in sorted({*running.tags, *tags}):
        if running.tags.get(key) != tags.get(key):
            before, after = ("-" if key not in found else found[key] or '""' for found in (running.tags, tags))
            lines.append(f"tag {key}: {before} → {after}")
    return lines


def describe_needing_restart(started: AgentConfig, new: AgentConfig) -> list[str]:
    """Return a line for each change that needs a restart. `started` is the configuration before sockets were bound."""
    return [
        f"{line} (needs a restart, not applied)"
        for setting in SETTINGS.values()
        if not setting.reload
        for line in _describe_setting(setting, started, new)
    ]


def _describe_module(module: str, packed: bytes) -> str:
    """Return a "module imported" message, adding the module's real directory if the configured path differs."""
    directory = unpack(packed)["directory"]
    return f"Python module imported: {module}" + ("" if module.startswith(directory) else f" (from {directory})")


def _describe_setting(setting: Setting, old: AgentConfig, new: AgentConfig) -> list[str]:
    before, after = _value(setting, old), _value(setting, new)
    if before == after:
        return []
    return [setting.key if setting.secret else f"{setting.key}: {_format(setting, before)} → {_format(setting, after)}"]


def _value(setting: Setting, config: AgentConfig) -> Body:
    if setting.key == "bind":
        return join_host_port(config.bind_host, config.bind_port)
    if setting.key == "advertise" and config.advertise_port:
        return join_host_port(config.advertise_host, config.advertise_port)
    value: Body = getattr(config, setting.field)
    return value


def _format(setting: Setting, value: Body) -> str:
    if setting.key in {"start_join", "retry_join"} and isinstance(value, list | tuple):
        value = tuple(describe_seed(str(seed)) for seed in value)
    if setting.type is float and isinstance(value, int | float):
        return f"{value:.9f}".rstrip("0").removesuffix(".") + "s"
    if value in ("", ()):
        return "-"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _describe_handlers(old: Sequence[HandlerSpec], new: Sequence[HandlerSpec]) -> Iterator[str]:
    before, after = Counter(old), Counter(new)
    removed, added = (Counter(spec.title for spec in specs) for specs in (before - after, after - before))
    for verb, titles in (("removed", removed - added), ("added", added - removed), ("changed", removed & added)):
        yield from (f"handler {verb}: {title}" for title in titles.elements())
    if before == after and old != new:
        yield "the handler order changed"


def _services_by_id(config: AgentConfig) -> dict[str, object]:
    return {**{one.id: one for one in config.services}, **{one.definition.id: one for one in config.heartbeat_services}}


def _describe_services(running: AgentConfig, new: AgentConfig) -> Iterator[str]:
    before, after = _services_by_id(running), _services_by_id(new)
    for name in sorted({*before, *after}):
        if before.get(name) != after.get(name):
            yield f"service {'added' if name not in before else 'changed' if name in after else 'removed'}: {name}"
