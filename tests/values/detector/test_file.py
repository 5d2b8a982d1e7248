"""The `values` file on a real disk: appends, rewrites, power cuts and damage."""

import errno
import os
import random
import shutil
import stat
from itertools import count

import pytest

from serfmp.detector.core import Core
from serfmp.detector.effects import Answer, StoreState
from serfmp.features import detector_parts
from serfmp.model.core_config import CoreConfig
from serfmp.model.requests import FlushRequest, HandledValuesRequest, SetValueRequest
from serfmp.model.value_status import ValueState
from serfmp.process.state_files import DamagedFileError, StateFile, read_state
from serfmp.values import value_map
from serfmp.values.detector.writes import VALUES_FILE, read_values_file, split_records
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, Rig
from tests.process.test_state_files import Process
from tests.values.detector.test_key_value_store import values

SETTINGS = {"orchestration": True, "has_state_dir": True, "standalone": True}


def start_core(content, now=100.0):
    config = CoreConfig(OWN, OWN_ADDRESS, PORT, **SETTINGS)
    return Core(config, random.Random(1), now, 1, files={VALUES_FILE: content}, parts=detector_parts(config))


class Store:
    """A core that writes through a `StateFile`, as in the detector."""

    def __init__(self, directory):
        self.path, self._numbers = directory / VALUES_FILE, count()
        self.rig, self._child = Rig(**SETTINGS), Process(directory)
        self._file = StateFile(self._child, VALUES_FILE, 1)
        self.rewritten = b""
        """What the file would hold if the last commit had written it whole."""
        if self.path.exists():
            self.rig.core = start_core(self.read())

    def read(self):
        return read_state(str(self.path), 1, split_records)

    def ask(self, request):
        """Return the request's error."""
        rig, ends = self.rig, []
        rig.core.request(("rpc", 1, next(self._numbers)), request, rig.now)
        for _ in range(100):
            rig.pass_time(0.01)
            effects = rig.take()
            for store in (effect for effect in effects if isinstance(effect, StoreState)):
                if store.name == VALUES_FILE:
                    self.rewritten = store.whole() if store.whole else store.content
                    self._file.save(store.content, ends.append, store.whole)
                    self._child.until(lambda: ends)
                rig.core.file_stored(store, ends.pop() if ends else "", rig.now)
            if answers := [effect for effect in effects if isinstance(effect, Answer)]:
                return answers[0].error
        pytest.fail(f"no answer to {request}")

    def set(self, key, value):
        return self.ask(SetValueRequest(key, value))


@pytest.fixture
def store(tmp_path):
    """Return a store whose file has two records."""
    store = Store(tmp_path)
    for write in [("large", bytes(400)), ("a", b"1"), ("large", None)]:
        assert not store.set(*write)
    assert len(split_records(store.read())) == 3
    return store


def decode(content):
    return {entry.key: entry.value for entry in read_values_file(content)}


class Disk:
    """Follows the system calls that write a file. Before each one, it notes all that a power cut could leave."""

    def __init__(self, path, monkeypatch):
        self._path, self._write = path, os.write
        self._synced = {}
        self._synced_inode = None
        self.free = None
        """Bytes until the disk is full."""
        self.fails_late = False
        """Whether only a sync reports a full disk, as on NFS."""
        self.images = set()
        monkeypatch.setattr(os, "write", self.write)
        monkeypatch.setattr(os, "fsync", self.fsync)

    def cut_power(self):
        if self._synced_inode is not None:  # the directory may have lost a rename
            self.images.add(self._synced[self._synced_inode])
        if self._path.exists():
            synced, content = self._synced.get(self._path.stat().st_ino, b""), self._path.read_bytes()
            assert content.startswith(synced)
            tail = content[len(synced) :]
            for at in range(len(tail) + 1):
                # The length may reach the disk before the bytes, and these in any order.
                torn = tail[:at], tail[:at].ljust(len(tail), b"\0"), tail[at:].rjust(len(tail), b"\0")
                self.images.update(synced + one for one in torn)

    def write(self, descriptor, data):
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return self._write(descriptor, data)
        if os.fstat(descriptor).st_size == 0:  # a new file may reuse an inode
            self._synced.pop(os.fstat(descriptor).st_ino, None)
        self.cut_power()
        if self.free is None or self.fails_late:
            return self._write(descriptor, data)
        if not self.free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = self._write(descriptor, data[: self.free])
        self.free -= written
        return written

    def fsync(self, descriptor):
        self.cut_power()
        status = os.fstat(descriptor)
        if stat.S_ISDIR(status.st_mode):
            self._synced_inode = self._path.stat().st_ino
        elif self.free is not None and self.fails_late:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        else:
            self._synced[status.st_ino] = os.pread(descriptor, status.st_size, 0)

    def take_states(self, copy):
        """Return the values that an agent would find after each power cut since the last call."""
        self.cut_power()
        images, self.images, contents = self.images, set(), set()
        for image in images:
            copy.write_bytes(image)
            contents.add(read_state(str(copy), 1, split_records))
        return [decode(content) for content in contents]


@pytest.mark.linux
@pytest.mark.parametrize(("seed", "share_full"), [(1, 0.0), (2, 0.4)])
def test_a_power_cut_at_any_byte_or_step_loses_no_acknowledged_write(tmp_path, monkeypatch, seed, share_full):
    rng, store, copy = random.Random(seed), Store(tmp_path / "state"), tmp_path / "copy"
    disk, acknowledged, outcomes = Disk(store.path, monkeypatch), {"first": b"1"}, set()
    assert not store.set("first", b"1")
    for _ in range(25):
        key, value = rng.choice("abcd"), rng.choice([None, rng.randbytes(rng.randrange(30))])
        disk.free, disk.fails_late = rng.randrange(120) if rng.random() < share_full else None, rng.random() < 0.3
        inode, attempted = store.path.stat().st_ino, acknowledged | {key: value}
        error = store.set(key, value)
        outcomes.add("refused" if error else "appended" if store.path.stat().st_ino == inode else "rewritten")
        assert all(state in (acknowledged, attempted) for state in disk.take_states(copy))
        acknowledged = acknowledged if error else attempted
        assert disk.take_states(copy) == [acknowledged]
    assert outcomes == {"appended", "rewritten", *["refused"] * bool(share_full)}


def test_a_flipped_bit_before_the_last_record_is_damage(store):
    whole = store.path.read_bytes()
    for at in range(whole.rindex(b"\xc1rec")):
        store.path.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :])
        with pytest.raises(DamagedFileError):
            store.read()


def test_a_torn_value_that_holds_records_is_not_damage(store):
    assert not store.set("copy", store.path.read_bytes()[-150:])
    assert len(split_records(store.read())) == 4
    os.truncate(store.path, store.path.stat().st_size - 1)
    assert decode(store.read()) == {"a": b"1", "large": None}


def test_records_never_outweigh_the_rest_of_the_file(store):
    for number in range(40):
        assert not store.set("a", b"%d" % number)
        whole, *records = split_records(store.read())
        assert sum(map(len, records)) <= len(whole)


def test_a_reader_without_records_takes_no_part_for_the_whole(store):
    with pytest.raises(DamagedFileError):
        read_state(str(store.path), 1)


@pytest.mark.parametrize("crash", ["", "after a write", "during a write"])
def test_from_an_orderly_stop_on_the_file_has_no_records(store, crash):
    if crash == "during a write":
        os.truncate(store.path, store.path.read_bytes().index(b"\xc1rec") + 1)
    if crash:
        store = Store(store.path.parent)
    assert not store.ask(FlushRequest())
    assert decode(read_state(str(store.path), 1)) == values(store.rig)
    assert not store.set("late", b"1")
    assert decode(read_state(str(store.path), 1))["late"] == b"1"


@pytest.mark.parametrize("change", ["removed", "restored", "linked"])
def test_a_file_that_somebody_else_has_changed_is_written_whole(store, change):
    backup, before = store.path.with_name("backup"), store.path.read_bytes()
    (os.link if change == "linked" else shutil.copy)(store.path, backup)
    assert not store.set("b", b"2")
    if change == "removed":
        store.path.unlink()
    elif change == "restored":
        store.path.write_bytes(before)
    assert not store.set("c", b"3")
    assert decode(store.read()) == {"large": None, "a": b"1", "b": b"2", "c": b"3"}
    assert backup.read_bytes() == before


@pytest.mark.parametrize("seed", range(3))
def test_records_give_the_same_store_as_a_rewrite_while_tombstones_are_compacted(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(value_map, "TOMBSTONES_LIMIT", 4)
    rng, store, released = random.Random(seed), Store(tmp_path), 0
    assert not store.set("large", bytes(5000))
    for _ in range(60):
        assert not store.set(f"k{rng.randrange(16)}", rng.choice([None, None, b"1"]))
        rows = store.rig.core.table("values")
        if rng.random() < 0.3:
            store.ask(HandledValuesRequest({key: (row.digest, ValueState.APPLIED, "") for key, row in rows.items()}))
            released += len(rows) - len(store.rig.core.table("values"))
        assert not store.set("last", b"1")
        restarted, expected = start_core(store.read()), start_core(store.rewritten)
        assert restarted.table("values") == store.rig.core.table("values")
        assert restarted.stats()["values_digest"] == expected.stats()["values_digest"]
    assert released
