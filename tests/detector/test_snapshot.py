"""The snapshot file: which changes of the journal it has, and disks that fail."""

from __future__ import annotations

import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

import pytest
from msgspec.structs import astuple

from serfmp.agent.runtime_directory import lock_snapshot
from serfmp.detector import snapshot
from serfmp.detector.journal import Changes, SerfMember
from serfmp.detector.snapshot import SnapshotWriter, load, snapshot_lines
from serfmp.model.members import Lifecycle, MemberStatus
from serfmp.model.requests import LeaveRequest
from serfmp.process.loop import Loop
from serfmp.process.metrics import Metrics
from serfmp.wire.serf_messages import UserEvent
from tests.detector.rig import OWN, Rig
from tests.harness import eventually
from tests.harness.disks import SmallDisk, small_disk
from tests.harness.files import lines
from tests.harness.read_faults import fail_opens, first_times

if TYPE_CHECKING:
    from serfmp.process.child import Child

DEADLINE_S = 60.0
CLOCKS = ["clock: 0", "event-clock: 0", "query-clock: 0"]


class Writing:
    """A snapshot writer and its event loop."""

    def __init__(self, path: Path, saved: Changes | None = None, *, rejoin: bool = False) -> None:
        self.loop = Loop()
        self.logs: list[tuple[str, str]] = []
        child = SimpleNamespace(
            loop=self.loop,
            config=SimpleNamespace(snapshot_path=str(path), rejoin_after_leave=rejoin),
            metrics=Metrics(),
            log=lambda level, _component, text: self.logs.append((level, text)),
        )
        self.writer = SnapshotWriter(cast("Child", child), saved or {})

    def until(self, condition: Callable[[], object], what: str) -> None:
        def look() -> object:
            self.loop.skip_wait()
            self.loop.run_once()
            return condition()

        eventually(look, DEADLINE_S, what, interval_s=0.001)


def member(name: str, port: int = 5) -> Changes:
    return {("member", name): astuple(SerfMember(name, bytes((1, 2, 3, 4)), port))}


def take_lines(rig: Rig) -> list[str]:
    """Return the lines for the changes since the last call, without clocks that did not change."""
    rig.batches.clear()
    rig.take()
    return [line for changes in rig.batches for line in snapshot_lines(changes) if not line.endswith("clock: 0")]


# --- lines ------------------------------------------------------------------------------------------------------------


def test_members_and_clocks_are_written_when_they_change() -> None:
    rig = Rig()
    assert take_lines(rig) == [f"alive: {OWN} 127.0.0.1:7946"]
    rig.alive("x", address=bytes((127, 0, 0, 9)), port=7000)
    rig.serf(UserEvent(6, "e", b"", coalesce=False))
    assert take_lines(rig) == ["alive: x 127.0.0.9:7000", "event-clock: 6"]
    rig.dead("x", sender="x")
    assert take_lines(rig) == ["not-alive: x"]


def test_a_failed_member_stays_in_the_snapshot_for_two_suspicions() -> None:
    rig = Rig()
    rig.alive("x")
    take_lines(rig)
    rig.dead("x")
    rig.pass_time(7.9)
    assert "not-alive: x" not in take_lines(rig)
    rig.pass_time(1.2)
    assert take_lines(rig) == ["not-alive: x"]


def test_a_leave_is_the_last_line(tmp_path: Path) -> None:
    rig = Rig()
    take_lines(rig)
    rig.core.request(("rpc", 1, 1), LeaveRequest(), rig.now)
    assert take_lines(rig)[-1] == "leave"
    writing = Writing(tmp_path / "s", rejoin=True)
    writing.writer.save({**member("a"), "lifecycle": Lifecycle.LEAVING.value})
    writing.writer.save(member("b"))
    writing.writer.close(5)
    assert load(str(tmp_path / "s"), rejoin=True)[0].alive == {"a": "1.2.3.4:5"}


# --- the file ---------------------------------------------------------------------------------------------------------


def test_only_lines_that_change_the_state_are_written(tmp_path: Path) -> None:
    path = tmp_path / "s"
    writing = Writing(path)
    writing.writer.save(member("a"))
    writing.until(lambda: lines(path) == ["alive: a 1.2.3.4:5", *CLOCKS], "the file has the member")
    writing.writer.save({**member("a"), ("member", "b"): None, "clocks": (4, 1, 1)})
    writing.until(lambda: lines(path)[4:], "the file has the clock")
    writing.writer.close(5)
    assert lines(path) == ["alive: a 1.2.3.4:5", *CLOCKS, "clock: 3"]
    assert writing.logs == []


def test_an_incomplete_line_is_removed_and_members_of_an_earlier_agent_are_kept(tmp_path: Path) -> None:
    path = tmp_path / "s"
    path.write_bytes(b"alive: a 1.2.3.4:5\nalive: b 127.0")
    writing = Writing(path)
    assert writing.writer.state.alive == {"a": "1.2.3.4:5"}
    writing.writer.save(member("c"))
    writing.writer.close(5)
    assert lines(path) == ["alive: a 1.2.3.4:5", "alive: c 1.2.3.4:5", *CLOCKS]


def test_a_successor_does_not_wait_for_the_disk_and_keeps_members_of_an_earlier_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, disk_works = tmp_path / "s", threading.Event()
    path.write_text("alive: a 1.2.3.4:5\nalive: b 1.2.3.4:5\nclock: 7\n")
    monkeypatch.setattr(snapshot, "load", lambda *arguments: (disk_works.wait(DEADLINE_S), load(*arguments))[1])
    writing = Writing(path, {**member("c"), ("member", "b"): None, "clocks": (9, 1, 1)})
    writing.writer.save(member("d"))
    writing.writer.close(0.01)
    assert len(lines(path)) == 3
    disk_works.set()
    writing.writer.close(5)
    assert lines(path) == [*(f"alive: {name} 1.2.3.4:5" for name in "acd"), "clock: 8", *CLOCKS[1:]]


def test_a_successor_after_a_leave_keeps_members_that_left_later(tmp_path: Path) -> None:
    path = tmp_path / "s"
    path.write_text("alive: a 1.2.3.4:5\nleave\n")
    gone = {("member", "a"): astuple(SerfMember("a", bytes(4), 5, status=MemberStatus.LEFT))}
    Writing(path, {**gone, "clocks": (9, 1, 1), "lifecycle": Lifecycle.LEFT.value}, rejoin=True).writer.close(5)
    assert lines(path) == ["alive: a 1.2.3.4:5", "clock: 8", *CLOCKS[1:], "leave"]


@pytest.mark.parametrize("has_predecessor", [False, True])
def test_a_file_that_cannot_be_read_stays_as_it_is_until_it_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_predecessor: bool
) -> None:
    monkeypatch.setattr(snapshot, "SYNC", 0.02)
    path, hidden = tmp_path / "s", tmp_path / "hidden"
    hidden.write_text("alive: a 1.2.3.4:5\nalive: b 1.2.3.4:5\nclock: 7\n")
    path.symlink_to(path)
    writing = Writing(path, member("c") if has_predecessor else None)
    writing.until(lambda: writing.logs, "the failure is logged")
    writing.writer.save({**member("d"), ("member", "b"): None, "event": 1})
    until = time.monotonic() + 0.2
    writing.until(lambda: time.monotonic() > until, "some more attempts")
    assert path.is_symlink()
    # On the thread that reads, because a read that meets the exchange of the link logs another error.
    writing.writer._thread.submit(lambda: hidden.replace(path), lambda *_: None)
    writing.until(lambda: not path.is_symlink() and len(lines(path)) > 3, "the file is written")
    writing.writer.close(5)
    names = "acd" if has_predecessor else "ad"
    assert lines(path) == [*(f"alive: {name} 1.2.3.4:5" for name in names), "clock: 7", *CLOCKS[1:]]
    assert [level for level, _ in writing.logs] == ["ERR", "INFO"]


def test_an_agent_starts_with_its_members_after_one_failed_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "s").write_text("alive: a 1.2.3.4:5\n")
    fail_opens(monkeypatch, "s", first_times(1))
    writing = Writing(tmp_path / "s")
    assert (list(writing.writer.state.alive), writing.logs) == (["a"], [])


def test_a_long_file_is_replaced_by_a_short_one_with_the_same_state(tmp_path: Path) -> None:
    path = tmp_path / "s"
    writing = Writing(path)
    for step in range(20):
        for port in range(500):
            writing.writer.save(member("n", 1 + 500 * step + port))
        writing.writer._write()
    writing.writer.close(10)
    assert load(str(path), rejoin=False)[0].alive == {"n": "1.2.3.4:10000"}
    assert path.stat().st_size < snapshot.COMPACT_MIN
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_compacted_file_is_used_if_the_snapshot_is_missing(tmp_path: Path) -> None:
    lock_snapshot(str(tmp_path / "s")).close()
    (tmp_path / "s.compact").write_text("alive: a 1.2.3.4:5\nclock: 4\n")
    state, _ = load(str(tmp_path / "s"), rejoin=False)
    assert (state.alive, state.clock) == ({"a": "1.2.3.4:5"}, 4)


@contextmanager
def largest_file(size: int) -> Iterator[None]:
    """No file may become longer, as on a disk that is full."""
    old = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, old[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, old)
        signal.signal(signal.SIGXFSZ, handler)


def test_a_full_disk_is_logged_once_and_loses_nothing_that_fits_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "SYNC", 0.1)
    path = tmp_path / "s"
    writing = Writing(path)
    writing.writer.save(member("a"))
    writing.until(lambda: lines(path), "the file is written")
    with largest_file(20):
        for number in range(50):
            writing.writer.save(member(f"n{number}"))
        writing.until(lambda: writing.logs, "the failure is logged")
        writing.writer.save({("member", "a"): None, "clocks": (9, 1, 1)})
        until = time.monotonic() + 0.5
        writing.until(lambda: time.monotonic() > until, "some more attempts")
        assert [level for level, _ in writing.logs] == ["ERR"]
        assert "file too large; it will be rewritten in full once writes succeed" in writing.logs[0][1]
    writing.until(lambda: len(writing.logs) > 1, "the file is writable again")
    assert [level for level, _ in writing.logs] == ["ERR", "INFO"]
    state, warnings = load(str(path), rejoin=False)
    assert (sorted(state.alive), state.clock, warnings) == (sorted(f"n{number}" for number in range(50)), 8, [])


@pytest.fixture
def disk() -> Iterator[SmallDisk]:
    with small_disk() as mounted:
        yield mounted


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize("new_members", [0, 500])
def test_the_event_clock_stays_current_on_a_full_disk(disk: SmallDisk, new_members: int) -> None:
    path = disk.path / "s"
    path.write_text("alive: a 1.2.3.4:5\nalive: b 1.2.3.4:5\n" + "# padding\n" * 400)
    disk.fill()
    for start in range(3):
        writing = Writing(path)
        for number in range(new_members):
            writing.writer.save(member(f"n{number}"))
        for time_ in range(1000 * start + 2, 1000 * start + 1000):  # more lines than a block holds
            writing.writer.save({"clocks": (1, time_, 1)})
        writing.until(lambda: load(str(path), False)[0].event_clock == time_ - 1, "the clock is written")  # noqa: B023
        writing.writer.close(DEADLINE_S)
        state, warnings = load(str(path), rejoin=False)
        assert ({"a", "b"} <= state.alive.keys(), warnings) == (True, [])


def test_the_last_lines_are_written_and_a_last_failure_is_logged_at_the_end(tmp_path: Path) -> None:
    writing = Writing(tmp_path / "no" / "s")
    writing.writer.save(member("a"))
    writing.writer.close(5)
    [(level, text)] = writing.logs
    assert level == "ERR"
    assert "no such file" in text


@pytest.mark.parametrize("is_holding", [False, True])
def test_the_time_of_the_file_advances_unless_the_node_still_lacks_events(tmp_path, monkeypatch, is_holding):
    monkeypatch.setattr(snapshot, "TOUCH", 0.01)
    path = tmp_path / "snapshot"
    writing = Writing(path)
    writing.writer.save(member("a") | {"is_holding": is_holding})
    writing.until(path.exists, "the file is written")
    writing.writer.close(DEADLINE_S)
    os.utime(path, (1, 1))
    due = []
    writing.loop.call_later(0.05, lambda: due.append(True))
    writing.until(lambda: due, "a touch was due")
    writing.writer.close(DEADLINE_S)
    assert (path.stat().st_mtime == 1) == is_holding
