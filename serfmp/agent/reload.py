"""Reloads the configuration of a running agent, on SIGHUP or over RPC.

1. Flags and files are read and checked as at the start. An error is reported and changes nothing.
2. The supervisor adopts the new values, so each process that starts later has them, and sends them to the others.
3. If handlers have changed, the detector publishes them. The result is reported when it has done so.

Settings that need a restart keep their values, and each reload reports them until the restart. No exception in a reload
ends the agent: it is logged, and the reload fails.
"""

from __future__ import annotations

import os
import traceback
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from serfmp.agent.config_changes import describe_kept, describe_reloaded
from serfmp.agent.handler_warnings import describe_withheld
from serfmp.config.settings import SETTINGS
from serfmp.errors import UserError
from serfmp.model.requests import TagsRequest
from serfmp.wire.tags import encode_tags

if TYPE_CHECKING:
    from serfmp.agent.supervisor import Supervisor
    from serfmp.config.settings import AgentConfig
    from serfmp.config.source import ConfigSource

_RELOADED: Final = {"handlers", "rpc_tls_authorities", "rpc_tls_identity"} | {
    setting.field for setting in SETTINGS.values() if setting.reload and setting.field not in {"role", "tags"}
}
"""Fields that a reload replaces. Of the tags it changes only those that the files changed, so that tags set while the
agent ran stay."""

Answer = Callable[[dict[str, Any]], None]
"""Called with `ok` and `lines`, the output of the reload."""


class Reload:
    """Reloads the configuration of `agent` when `request` is called."""

    def __init__(self, agent: Supervisor, source: ConfigSource) -> None:
        self._agent = agent
        self._source = source
        self._started = agent.config
        """The configuration at the start, before addresses were bound."""
        self._given_tags = agent.config.tags
        """The tags in flags and files at the last reload, or at the start."""
        self._queue: deque[tuple[str, Answer | None]] = deque()
        """Reason and callback of the current reload and of those after it."""

    def request(self, reason: str, answer: Answer | None = None) -> None:
        """Reload when earlier reloads are complete. `answer` gets the result."""
        self._queue.append((reason, answer))
        if len(self._queue) == 1:
            self._run()

    def _run(self) -> None:
        agent = self._agent
        reason, answer = self._queue[0]
        lines: list[str] = []

        def output(text: str) -> None:
            lines.extend(text.split("\n"))
            agent.terminal.output(text)

        def finish(*, ok: bool) -> None:
            agent.service.ready(agent.config)
            if answer is not None:
                answer({"ok": ok, "lines": lines})
            self._queue.popleft()
            if self._queue:
                agent.loop.call_soon(self._run)

        def complete(changes: list[str]) -> None:
            for text in changes or ["nothing has changed"]:
                output(f"Reloaded: {text}")
            finish(ok=True)

        agent.service.reloading()
        agent.terminal.output(reason)
        agent.terminal.output("Reloading configuration...")
        try:
            self._source.read()
            read = self._source.build(lambda text: output(text.removeprefix("==> ")))
            withheld = set(describe_withheld(read)) - set(describe_withheld(agent.config))
            for warning in (*self._source.latest.warnings, *withheld):
                lines.append(f"Warning: {warning}")
                agent.log("WARN", warning)
            self._apply(read, complete)
        except UserError as error:
            output(str(error))
        except Exception as error:  # noqa: BLE001  the agent goes on with the configuration that it has
            for line in traceback.format_exc().splitlines():
                agent.log("ERR", f"reload: {line}")
            output(f"Internal error: {type(error).__name__}: {error}; see the agent's log")
        else:
            return
        output("Failed to reload configs")
        finish(ok=False)

    def _apply(self, read: AgentConfig, on_applied: Callable[[list[str]], None]) -> None:
        """Use what a reload may change, then call `on_applied(changes)`. Raise `UserError` before any change."""
        agent, running = self._agent, self._agent.config
        # The tags of a tags file change only over RPC.
        old = self._given_tags
        given = old if running.tags_file or read.tags_file else read.tags
        request = TagsRequest(
            {key: value for key, value in given.items() if old.get(key) != value},
            tuple(key for key in old if key not in given),
        )
        tags = {key: value for key, value in running.tags.items() if key not in request.delete} | dict(request.set)
        try:
            encode_tags(tags)
        except UserError as error:
            raise UserError(f"Failed to update tags: {error}") from None
        changes = describe_reloaded(running, read, tags) + describe_kept(self._started, read)
        agent.reconfigure({name: getattr(read, name) for name in _RELOADED} | {"load_id": os.urandom(8).hex()})
        self._given_tags = given
        self._source.apply_reload()
        if request.set or request.delete:
            agent.processes.ask_detector(request, self._on_tags_changed)
        # Workers render all files again when they get their handlers.
        if read.handlers == running.handlers and not any(spec.template for spec in read.handlers):
            on_applied(changes)
        else:
            agent.processes.assignment.assign(read.handlers)
            agent.processes.change_handlers(lambda: on_applied(changes))

    def _on_tags_changed(self, _value: Any, error: str) -> None:
        if error:
            self._agent.terminal.output(f"Failed to update tags: {error}")
