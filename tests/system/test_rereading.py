"""A blocking read that fails once is not taken for a missing file."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from serfmp.system import host, rereading, task_records
from serfmp.system.rereading import read_with_retries


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(rereading, "PAUSES", (0, 0, 0))


@pytest.mark.parametrize(("code", "attempts"), [(errno.EIO, 4), (errno.EACCES, 1), (errno.ENOENT, 1)])
def test_only_transient_errors_are_retried_and_not_forever(code, attempts):
    read = mock.Mock(side_effect=OSError(code, "failed"))
    with pytest.raises(OSError, match="failed"):
        read_with_retries(read)
    assert read.call_count == attempts


def test_a_task_that_has_run_is_not_forgotten_after_one_failed_read(monkeypatch):
    outcomes = [FileNotFoundError(), OSError(errno.EIO, os.strerror(errno.EIO)), b'{"pid": 7}']
    monkeypatch.setattr(Path, "read_bytes", mock.Mock(side_effect=outcomes))
    assert task_records.load_record("run") == task_records.Record(pid=7)


@pytest.mark.linux
def test_one_failed_read_of_the_boot_id_does_not_look_like_a_reboot(monkeypatch):
    monkeypatch.setattr(Path, "read_bytes", mock.Mock(side_effect=[OSError(errno.ENFILE, "failed"), b"id\n"]))
    assert host.boot_id() == "id"
