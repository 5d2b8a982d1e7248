"""A state file has its old or its new content, and damage is never read as content."""

import errno
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from serfmp.errors import UserError
from serfmp.process.background import BackgroundThread
from serfmp.process.loop import Loop
from serfmp.process.metrics import Metrics
from serfmp.process.state_files import (
    DISK_TIMEOUT,
    READ_ATTEMPTS,
    READ_RETRY,
    DamagedFileError,
    StateFile,
    list_state_files,
    read_state,
    write_state,
)
from tests.harness import eventually
from tests.harness.read_faults import fail_opens, first_times


@pytest.mark.parametrize("content", [b"", b"\n", b"serfmp-state 00000000 1\n", bytes(range(256))])
def test_a_file_is_read_as_it_was_written_and_only_its_user_can_read_it(tmp_path, content):
    file = tmp_path / "removed" / "values"
    assert read_state(str(file), 1) is None
    write_state(str(file), 1, b"a longer content" * 99)
    write_state(str(file), 1, content)
    assert read_state(str(file), 1) == content
    assert (file.stat().st_mode & 0o777, list(file.parent.iterdir())) == (0o600, [file])


def test_the_stored_format_stays_readable(tmp_path):
    (tmp_path / "drain").write_bytes(b"serfmp-state 6425e8cc 1\nkernel")
    assert read_state(str(tmp_path / "drain"), 1) == b"kernel"


def test_each_flipped_bit_and_each_cut_sets_the_file_aside(tmp_path):
    file = tmp_path / "values"
    write_state(str(file), 1, b"abc")
    whole = file.read_bytes()
    flipped = [
        whole[:at] + bytes([whole[at] ^ 1 << bit]) + whole[at + 1 :] for at in range(len(whole)) for bit in range(8)
    ]
    for damaged in [*flipped, *(whole[:size] for size in range(len(whole))), whole + b"\n", bytes(len(whole))]:
        file.write_bytes(damaged)
        with pytest.raises(DamagedFileError, match=r"values is corrupt; renamed it to values\.damaged"):
            read_state(str(file), 1)
        assert ((tmp_path / "values.damaged").read_bytes(), file.exists()) == (damaged, False)


def test_a_file_of_a_newer_version_is_an_error_and_stays(tmp_path):
    file = str(tmp_path / "values")
    write_state(file, 2, b"new")
    with pytest.raises(UserError, match="has format 2, but this version of serfmp reads format 1"):
        read_state(file, 1)
    assert read_state(file, 2) == b"new"


def test_a_directory_in_the_place_of_a_file_is_an_error(tmp_path):
    with pytest.raises(UserError, match="is not a regular file"):
        read_state(str(tmp_path), 1)
    with pytest.raises(UserError, match=f"cannot write {tmp_path}: is a directory"):
        write_state(str(tmp_path), 1, b"")


class Process:
    """What `StateFile` uses of a child, with a clock that the test can advance."""

    def __init__(self, directory: Path):
        self.loop, self.metrics, self.lines, self.skipped = Loop(), Metrics(), [], 0.0
        clock = self.loop.clock
        self.loop.clock = lambda: clock() + self.skipped
        self.config = SimpleNamespace(state_dir=str(directory))
        self.disk = BackgroundThread(self.loop, "disk")

    def log(self, level, _component, text):
        self.lines.append(f"{level} {text}")

    def block_disk(self):
        """Return the event that lets the disk's thread go on."""
        released = threading.Event()
        self.disk.submit(lambda: released.wait(60), lambda _value, _error: None)
        return released

    def until(self, condition):
        def run_once():
            self.loop.call_later(0.002, lambda: None)
            self.loop.run_once()
            return condition()

        eventually(run_once, 60, "the callbacks have run", interval_s=0.0)


def test_a_save_is_confirmed_only_when_its_content_or_a_later_one_is_on_the_disk(tmp_path):
    child, seen = Process(tmp_path), []
    file = StateFile(child, "values", 1)
    released = child.block_disk()
    for number in range(200):
        file.save(b"%d" % number, lambda error, own=number: seen.append((own, int(read_state(file.path, 1)), error)))
    released.set()
    child.until(lambda: len(seen) == 200)
    assert seen == [(0, 0, ""), *((number, 199, "") for number in range(1, 200))]


def test_callers_get_an_error_while_the_disk_hangs_and_the_last_content_is_written_afterwards(tmp_path):
    child, errors = Process(tmp_path), []
    file = StateFile(child, "values", 1)
    released = child.block_disk()
    file.save(b"first", errors.append)
    file.save(b"last", errors.append)
    child.skipped = DISK_TIMEOUT
    child.until(lambda: len(errors) == 2)
    text = f"cannot write {file.path}: the disk has not responded for 10 s"
    released.set()
    child.until(lambda: read_state(file.path, 1) == b"last")
    assert errors == [text, text]
    assert child.lines == [f"ERR {text}", f"INFO {file.path} is writable again"]
    assert child.metrics.counters["serfmp.state.errors"] == 2


def test_a_damaged_file_is_logged_and_neither_loaded_nor_listed(tmp_path):
    child, results = Process(tmp_path), []
    files = [StateFile(child, f"rollout-{name}", 1) for name in "abc"]
    for file in files:
        write_state(file.path, 1, b"record")
    (tmp_path / "rollout-a").write_text("edited")
    for file in files[:2]:
        file.load(lambda *result: results.append(result))
    files[2].remove(results.append)
    list_state_files(child, "rollout-", lambda *result: results.append(result))
    child.until(lambda: len(results) == 4)
    assert results == [(None, ""), (b"record", ""), "", (["rollout-b"], "")]
    assert [file.was_damaged for file in files] == [True, False, False]
    assert [line.split(";")[0] for line in child.lines] == [f"ERR {tmp_path}/rollout-a is corrupt"]


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EMFILE])
def test_a_read_is_retried_after_transient_errors(tmp_path, monkeypatch, code):
    child, results = Process(tmp_path), []
    file = StateFile(child, "values", 1)
    write_state(file.path, 1, b"kept")
    fail_opens(monkeypatch, "values", first_times(3), code)

    def skip_pause(_error):
        child.skipped += READ_RETRY

    file.load(lambda *result: results.append(result), skip_pause)
    child.until(lambda: results)
    assert results == [(b"kept", "")]
    assert [line.split()[0] for line in child.lines] == ["ERR", "INFO"]
    assert child.metrics.counters["serfmp.state.errors"] == 3


def test_a_transient_error_that_lasts_becomes_permanent(tmp_path, monkeypatch):
    child, results = Process(tmp_path), []
    file = StateFile(child, "values", 1)
    write_state(file.path, 1, b"kept")
    fail_opens(monkeypatch, "values", first_times(READ_ATTEMPTS), errno.EIO)

    def skip_pause(_error):
        child.skipped += READ_RETRY

    file.load(lambda *result: results.append(result), skip_pause)
    child.until(lambda: results)
    assert results == [(None, f"cannot read {file.path}: input/output error")]


def test_a_stalled_read_is_reported_and_awaited(tmp_path):
    child, results, delays = Process(tmp_path), [], []
    file = StateFile(child, "values", 1)
    write_state(file.path, 1, b"kept")
    released = child.block_disk()
    list_state_files(child, "val", lambda *result: results.append(result), delays.append)
    file.load(lambda *result: results.append(result), delays.append)
    for count in 2, 4:
        child.skipped += DISK_TIMEOUT
        child.until(lambda count=count: len(delays) == count)
    assert (results, delays[-1]) == ([], f"cannot read {file.path}: the disk has not responded for 10 s")
    released.set()
    child.until(lambda: len(results) == 2)
    assert results == [(["values"], ""), (b"kept", "")]


def test_a_permanent_error_is_not_retried(tmp_path):
    child, results, delays = Process(tmp_path), [], []
    file = StateFile(child, "values", 1)
    write_state(file.path, 2, b"newer")
    file.load(lambda *result: results.append(result), delays.append)
    child.until(lambda: results)
    assert (results[0][0], "has format 2" in results[0][1], delays) == (None, True, [])
