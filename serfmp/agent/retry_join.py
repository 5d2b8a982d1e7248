"""Implements `-retry-join`, which keeps trying to join in the background until another member answers.

Each attempt resolves the seed names again and contacts all their addresses. Attempts are separated by a pause of
`retry_interval` seconds, during which the detector also tries the seeds at shorter intervals
(`serfmp.detector.serf.search`). If `retry_max_attempts` is set, the agent exits after that many failed retries.

All hosts may be configured with the same list of seeds. The first host to start can then reach only itself. That does
not count as a failure, so the agent keeps trying.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from serfmp.model.requests import JoinRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.agent.process_table import ProcessTable
    from serfmp.config.settings import AgentConfig
    from serfmp.process.loop import Loop


class RetryJoin:
    """Joins in the background, retrying until success or `stop`. Calls `give_up()` when the attempts run out."""

    def __init__(
        self,
        loop: Loop,
        config: AgentConfig,
        processes: ProcessTable,
        log: Callable[[str, str], None],
        give_up: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._config = config
        self._processes = processes
        self._log = log
        self._give_up = give_up
        self._is_stopped = False
        self._failures = 0
        self._is_alone = False
        """Whether the last join attempt reached only the local node.

        A node may stay alone forever, so repeats of this result are not logged.
        """

    def start(self) -> None:
        """Start one attempt to join the `retry_join` addresses, unless there are none or `stop` was called."""
        config = self._config
        if not config.retry_join or self._is_stopped:
            return
        if not self._is_alone:
            self._log("INFO", f"Joining cluster...(replay: {str(config.replay_on_join).lower()})")
        request = JoinRequest(config.retry_join, config.replay_on_join, needs_others=True)
        self._processes.ask("detector", request, self._on_joined)

    def stop(self) -> None:
        """Stop retrying."""
        self._is_stopped = True

    def _on_joined(self, reached: int | None, error: str) -> None:
        if self._is_stopped:
            return
        if reached:
            self._log("INFO", f"Join completed. Synced with {reached} initial agents")
            return
        interval, limit = self._config.retry_interval, self._config.retry_max_attempts
        if error:
            self._failures += 1
            if limit and self._failures > limit:
                self._log("ERR", "maximum retry join attempts made, exiting")
                self._give_up()
                return
            self._log("WARN", f"Join failed: {error}, retrying in {interval:g}s")
        elif not self._is_alone:
            text = f"No other member responded; retrying every {interval:g}s"
            self._log("INFO", text)
        self._is_alone = not error
        self._loop.call_later(interval, self.start)
