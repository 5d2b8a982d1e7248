"""Collects the log lines of all the agent's processes and passes them to the outputs.

Each output gets every line, in order, and must never block. Recent lines are kept for `serfmp monitor`.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from serfmp.agent.logs.log_feed import LogFeed
from serfmp.agent.logs.terminal import Terminal
from serfmp.config.settings import AgentConfig
from serfmp.process.frames import LogLine
from serfmp.process.log import RING_LINES, record_text
from serfmp.process.loop import Loop


class LogHub:
    """Gives each log line a sequence number and passes the line to every callback in `outputs`."""

    def __init__(self) -> None:
        self.recent: deque[LogLine] = deque(maxlen=RING_LINES)
        """The last lines, oldest first."""
        self.outputs: list[Callable[[LogLine], None]] = []
        self._last = 0

    def add(self, at: float, level: str, component: str, text: str) -> None:
        """Add a line; `at` is its wall time in seconds since the epoch."""
        self._last += 1
        line = LogLine(self._last, at, level, component, record_text(text))
        self.recent.append(line)
        for output in self.outputs:
            output(line)

    def write(self, level: str, component: str, text: str) -> None:
        """Log a line from the supervisor itself."""
        self.add(time.time(), level, component, text)

    def log(self, level: str, text: str) -> None:
        """Log a line from the supervisor, with the component `agent`."""
        self.write(level, "agent", text)


class AgentLog(LogHub):
    """The agent's log with its configured outputs: standard output, the rpc process and the logger process."""

    def __init__(self, loop: Loop, config: AgentConfig) -> None:
        super().__init__()
        self.terminal = Terminal(loop, config)
        self.rpc_feed = LogFeed(loop)
        self.outputs += [self.terminal.log, self.rpc_feed.add]
        self.logger_feed: LogFeed | None = None
        """Lines for a file or syslog; None if there is neither."""
        if config.log_file or config.enable_syslog:
            self.logger_feed = LogFeed(loop, config.log_level)
            self.outputs.append(self.logger_feed.add)

    def end(self) -> None:
        """Send the last lines to the logger process, which exits when it has written them."""
        if self.logger_feed is not None:
            self.logger_feed.end()

    def count_dropped(self) -> dict[str, int]:
        """Return the number of lines that each output has lost, by the name of its counter."""
        return {
            "serfmp.log.dropped.stdout": self.terminal.dropped,
            "serfmp.log.dropped.rpc": self.rpc_feed.dropped,
            "serfmp.log.dropped.file": self.logger_feed.dropped if self.logger_feed is not None else 0,
        }

    def set_level(self, level: str) -> None:
        """Set the minimum level of standard output, log file and syslog."""
        self.terminal.set_level(level)
        if self.logger_feed is not None:
            self.logger_feed.set_level(level)
