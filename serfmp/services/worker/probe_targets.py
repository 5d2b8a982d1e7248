"""Runs the blocking parts of TCP and HTTP checks in threads: resolving the host, and loading CA certificates."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from serfmp.config.addresses import resolve_all
from serfmp.model.services.probe_specs import is_ip_address
from serfmp.process.background import BackgroundThread

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from serfmp.model.handler_specs import Tls
    from serfmp.process.loop import Loop


class Target(NamedTuple):
    """A health check's resolved addresses and TLS context."""

    addresses: list[str]
    context: ssl.SSLContext | None = None


class Targets:
    """Resolves check targets. Each lookup has its own thread, so one that hangs delays no other."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._idle: list[BackgroundThread] = []
        self._waiting: dict[tuple[str, Tls | None], dict[str, Callable[[Target | None, str], None]]] = {}
        """The callbacks waiting for each lookup. Each check has at most one, so retries cannot pile up."""

    def find(self, check: str, host: str, tls: Tls | None, done: Callable[[Target | None, str], None]) -> None:
        """Resolve `host`, load the TLS context if needed, and call `done(target, error)`, possibly before returning."""
        key = host, tls
        if tls is None and is_ip_address(host):
            done(Target([host]), "")
            return
        if key in self._waiting:
            self._waiting[key][check] = done
            return
        self._waiting[key] = {check: done}
        thread = self._idle.pop() if self._idle else BackgroundThread(self._loop, "resolver of checks")

        def finish(target: Target | None, error: str) -> None:
            self._idle.append(thread)
            for callback in self._waiting.pop(key).values():
                callback(target, error)

        thread.submit(partial(_find, host, tls), finish)


def _find(host: str, tls: Tls | None) -> Target:
    addresses = list(dict.fromkeys(resolve_all(host)))
    if tls is None:
        return Target(addresses)
    from serfmp.services.worker.probe_tls import load_context

    return Target(addresses, load_context(tls))
