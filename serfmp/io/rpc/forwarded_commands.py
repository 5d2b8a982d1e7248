"""Answers RPC commands with the help of the agent's other processes. All of them are extensions of Serf's protocol."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from serfmp.io.rpc.command_group import CommandGroup
from serfmp.model.handler_runs import HandlerStatus, RunHandler, ShowHandlers, StartedRun, build_event, find_handler
from serfmp.model.questions import ReloadConfig, Reloaded, SettingRow, ShowConfig
from serfmp.model.rpc_commands import SETTING

if TYPE_CHECKING:
    from serfmp.io.rpc.client_connection import Connection
    from serfmp.io.rpc.request_reader import ClientRequest

TIMEOUT: Final = 5.0
"""Seconds for the response of another process."""

WORKERS_TIMEOUT: Final = 1.0
"""Seconds for the workers to describe their handlers. One that hangs delays the client this long."""

RELOAD_TIMEOUT: Final = 20.0
"""Seconds for a reload, which reads files and involves all processes."""


class ForwardedCommands(CommandGroup):
    """The commands that the supervisor and the workers answer."""

    def _do_handlers(self, client: Connection, request: ClientRequest) -> None:
        # If a worker does not respond, its handlers are shown as if they had never run.
        rows = {spec.identity: HandlerStatus.of(spec) for spec in self._child.config.handlers}

        def respond(values: list[list[HandlerStatus]]) -> None:
            rows.update({row.id: row for row in chain.from_iterable(values) if row.id in rows})
            client.answer_with(request, list(rows.values()))

        self._ask_processes(client, request, self._workers(), ShowHandlers(), WORKERS_TIMEOUT, "", respond)

    def _do_run_handler(
        self, client: Connection, request: ClientRequest, name: str, event_name: str, payload: bytes
    ) -> None:
        """Run a handler for its last event, or for an event made from the request."""
        spec = find_handler(self._child.config.handlers, name)
        event = build_event(spec, event_name, payload, self._child.config.node, self._replica.member)
        self._child.log("INFO", "agent.ipc", f"Run of handler '{spec.title}' requested by {client.name}")

        def respond(values: list[StartedRun]) -> None:
            client.answer_with(request, values[0].invocation, values[0].last)

        # Only the worker that has the handler returns a value.
        question = RunHandler(spec.identity, event, prefers_last=not event_name)
        failure = "the handler cannot run now; see the agent's log"
        self._ask_processes(client, request, self._workers(), question, TIMEOUT, failure, respond)

    def _do_config(self, client: Connection, request: ClientRequest) -> None:
        def respond(values: list[list[SettingRow]]) -> None:
            client.answer_with(request, [SETTING.write(key, origin, value) for key, value, origin in values[0]])

        failure = "the supervisor does not respond; try again"
        self._ask_processes(client, request, ["supervisor"], ShowConfig(), TIMEOUT, failure, respond)

    def _do_reload(self, client: Connection, request: ClientRequest) -> None:
        self._child.log("INFO", "agent.ipc", f"Reload requested by {client.name}")

        def respond(values: list[Reloaded]) -> None:
            client.answer_with(request, values[0].lines, values[0].ok)

        failure = "the supervisor did not report the end of the reload; see the agent's log"
        self._ask_processes(client, request, ["supervisor"], ReloadConfig(), RELOAD_TIMEOUT, failure, respond)

    def _workers(self) -> list[str]:
        return [name for name in self._child.generations if name.startswith("worker-")]
