"""How runs of handlers have ended: log lines in Serf's words, and the last results of each handler."""

from __future__ import annotations

import signal
import time
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Final

import msgspec

from serfmp.bound import Bound
from serfmp.events.invocation import Invocation
from serfmp.events.lanes import Lanes
from serfmp.model.handler_runs import handler_row
from serfmp.model.handler_specs import HandlerSpec
from serfmp.process.packing import pack

ERRORS_SHOWN: Final = 512
"""Maximum bytes of a failed script's errors in the log and in a response, whose 1024 bytes also hold names."""

ERROR_LINES: Final = 20
"""Maximum number of lines of these errors in the log."""

RESULTS: Final = 10
"""Results kept of each handler."""

TAIL: Final = 512
"""Maximum bytes of output that `serfmp handlers` shows of a run."""

HANDLERS: Final[Annotated[int, Bound("the oldest is forgotten", memory="it * RESULTS * 1024")]] = 1024
"""Maximum number of handlers whose last runs `serfmp handlers` shows."""

ROWS_SIZE_LIMIT: Final[Annotated[int, Bound("only the last result and the beginning of commands are shown")]] = (
    2 * 1024 * 1024
)
"""Maximum number of bytes of the answer to `serfmp handlers`. The connection to the supervisor ends at 8 MiB."""

_SHORT_COMMAND: Final = 200


class Result(msgspec.Struct, frozen=True):
    """How a run has ended."""

    code: int | None = None
    """Exit code; None if the script was killed by a signal or not started."""
    signal: int = 0
    error: str = ""
    """Why the script could not be started."""
    output: bytes = b""
    """The end of the output."""
    output_size: int = 0
    """Size of the whole output in bytes, without `errors`."""
    seconds: float = 0.0
    timed_out: bool = False
    errors: bytes = b""
    """The end of standard error, if the handler keeps it separate."""
    errors_size: int = 0
    """Size of the whole standard error in bytes."""
    explanation: str = ""
    """The likely cause of the exit code."""

    @property
    def tail(self) -> bytes:
        """The last bytes of output and standard error."""
        return (self.output + self.errors)[-TAIL:]

    @property
    def total_size(self) -> int:
        """Size of the whole output and standard error in bytes."""
        return self.output_size + self.errors_size

    @property
    def reason(self) -> str:
        """Why the run has failed, such as `exit status 3` or `signal: killed`; empty if it has not."""
        if self.error:
            return self.error
        if self.signal:
            status = f"signal: {(signal.strsignal(self.signal) or f'signal {self.signal}').lower()}"
        else:
            status = f"exit status {self.code}" + (f" ({self.explanation})" if self.explanation else "")
        if self.timed_out:
            return f"time limit exceeded ({status})"
        return status if self.signal or self.code else ""


def log_lines(invocation: Invocation, result: Result) -> Iterator[tuple[str, str]]:
    """Yield level and text of the log lines about a run."""
    script, event = invocation.spec.title, invocation.given.kind
    kept = len(result.output)
    if result.output_size > kept:
        yield "WARN", f"Script '{script}' generated {result.output_size} bytes of output, truncated to {kept}"
    if not result.error:
        yield "DEBUG", f"Event '{event}' script output: {result.output.decode(errors='surrogateescape')}"
    if result.errors:
        yield "DEBUG", f"Event '{event}' script errors: {result.errors.decode(errors='surrogateescape')}"
    if result.reason:
        yield "ERR", f"Error invoking script '{script}': {result.reason}"
        # Many scripts print their errors to standard output.
        errors = last_errors(invocation.spec, result) or _end(result.output, result.output_size)
        if errors:
            lines = errors.decode(errors="surrogateescape").split("\n")
            mark = "…" if len(lines) > ERROR_LINES else ""
            end = "\n".join(lines[-ERROR_LINES:])
            yield "ERR", f"Script '{script}' wrote before it failed: {mark}{end}"


def last_errors(spec: HandlerSpec, result: Result) -> bytes:
    """Return the end of standard error, or of all output if the handler does not keep the two separate."""
    if spec.run.separate:
        return _end(result.errors, result.errors_size)
    return _end(result.output, result.output_size)


def _end(text: bytes, size: int) -> bytes:
    """Return the last `ERRORS_SHOWN` bytes of a text of `size` bytes, with a mark if that is not all of it."""
    end = text[-ERRORS_SHOWN:]
    mark = "…".encode() if size > len(end) > 0 else b""
    return mark + end.strip(b"\n")


def outcome(invocation: Invocation, result: Result) -> dict[str, Any]:
    """Return the part of a result that both monitors and `serfmp handlers` get."""
    return {
        "invocation": invocation.number,
        "attempt": invocation.attempt,
        "code": result.code,
        "signal": result.signal,
        "error": result.reason,
        "seconds": result.seconds,
        "output_size": result.total_size,
    }


def fit_rows(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows of handlers; if they are too large, with only the last result and the beginning of commands."""
    if len(pack(rows)) > ROWS_SIZE_LIMIT:
        for row in rows:
            row["last"] = row["last"][-1:]
            if len(command := row["command"]) > _SHORT_COMMAND:
                row["command"] = f"{command[:_SHORT_COMMAND]}…"
                row["name"] = row["command"] if row["name"] == command else row["name"]
    return rows


class HandlerHistory(msgspec.Struct):
    """What a worker remembers of a handler's runs."""

    ended: int = 0
    failed: int = 0
    dropped: int = 0
    last: deque[dict[str, Any]] = msgspec.field(default_factory=lambda: deque(maxlen=RESULTS))
    file_warnings: list[str] = []
    """Warnings about its `env_file` at the last run. They are logged again only if they change."""


class Results:
    """The last results of each handler, for `serfmp handlers`. Counters start at zero with the process."""

    def __init__(self) -> None:
        self._histories: OrderedDict[str, HandlerHistory] = OrderedDict()

    def add(self, invocation: Invocation, result: Result) -> None:
        """Count and keep a result."""
        history = self.history(invocation.spec)
        history.ended += 1
        history.failed += bool(result.reason)
        shown = {"at": time.time(), "event": invocation.given.event, "output": result.tail}
        history.last.append(outcome(invocation, result) | shown)

    def rows(self, specs: Iterable[HandlerSpec], lanes: Lanes) -> list[dict[str, Any]]:
        """Return a map for each handler, as `serfmp handlers` gets it."""
        rows = []
        for spec in specs:
            history = self._histories.get(spec.identity) or HandlerHistory()
            events, queries = (lanes.counts(f"{kind} {spec.identity}") for kind in ("event", "query"))
            counts = {"queued": events[0] + queries[0], "running": events[1] + queries[1]}
            counts |= {"ended": history.ended, "failed": history.failed, "dropped": history.dropped}
            rows.append(handler_row(spec) | counts | {"last": list(history.last)})
        return rows

    def history(self, spec: HandlerSpec) -> HandlerHistory:
        """Return the counters and results of a handler."""
        history = self._histories.get(spec.identity)
        if history is None:
            if len(self._histories) >= HANDLERS:
                self._histories.popitem(last=False)
            history = self._histories[spec.identity] = HandlerHistory()
        return history
