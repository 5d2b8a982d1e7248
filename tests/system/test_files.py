"""The contract of `serfmp.system.files` and `serfmp.system.paths`, on each back end."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from serfmp.system import files
from serfmp.system.paths import exchange_file, open_file, replace_file

NOT_TEXT = b"a\nb\r\n\x1a\x00\xff"
"""Bytes that the text mode of Windows would change."""

HOLD_LOCK = """
import os, sys
from serfmp.system.paths import open_file
from serfmp.system import files
descriptor = open_file(sys.argv[1], os.O_RDWR)
getattr(files, sys.argv[2])(descriptor)
print("locked", flush=True)
sys.stdin.read()
"""


@contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    descriptor = open_file(str(path), flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def test_files_are_binary_and_not_inherited(tmp_path: Path) -> None:
    file = tmp_path / "é 日本"
    for _ in range(2):
        with opened(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as descriptor:
            os.write(descriptor, NOT_TEXT)
            assert not os.get_inheritable(descriptor)
    with opened(file, os.O_RDONLY | files.NONBLOCK) as descriptor:
        assert os.read(descriptor, 99) == NOT_TEXT * 2 == file.read_bytes()


@pytest.mark.parametrize(
    ("name", "flags", "error", "text"),
    [
        ("missing", os.O_RDONLY, FileNotFoundError, "No such file or directory"),
        ("missing/file", os.O_WRONLY | os.O_CREAT, FileNotFoundError, "No such file or directory"),
        ("file/file", os.O_WRONLY | os.O_CREAT, NotADirectoryError, "Not a directory"),
        ("file", os.O_WRONLY | os.O_CREAT | os.O_EXCL, FileExistsError, "File exists"),
        (".", os.O_WRONLY, IsADirectoryError, "Is a directory"),
    ],
)
def test_errors_have_one_wording(tmp_path: Path, name: str, flags: int, error: type[OSError], text: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(error) as caught:
        open_file(f"{tmp_path}/{name}", flags)
    assert caught.value.strerror == text


def test_an_open_file_can_be_renamed_as_a_rotation_of_logs_does(tmp_path: Path) -> None:
    with opened(tmp_path / "log", os.O_WRONLY | os.O_CREAT) as descriptor:
        (tmp_path / "log").rename(tmp_path / "log.1")
        os.write(descriptor, b"x")
    assert (tmp_path / "log.1").read_bytes() == b"x"


def test_a_file_is_replaced_by_another_one_and_nothing_is_left(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"old, and much longer")
    (tmp_path / f".file.{'0' * 16}.new").touch()
    before = file.stat()
    descriptor = replace_file(str(file), NOT_TEXT)
    os.write(descriptor, b"\n")
    os.close(descriptor)
    assert file.read_bytes() == NOT_TEXT + b"\n"
    assert not os.path.samestat(before, file.stat())
    assert list(tmp_path.iterdir()) == [file]


def test_a_file_that_a_reader_has_open_gets_its_new_content(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"old, and much longer")
    with file.open("rb") as reader:
        os.close(replace_file(str(file), NOT_TEXT))
        assert reader.read() == (b"old, and much longer" if files.CAN_REPLACE_OPEN else NOT_TEXT)
    assert file.read_bytes() == NOT_TEXT
    assert list(tmp_path.iterdir()) == [file]


def test_missing_directories_are_created_and_relative_paths_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for content in (b"first", b"second"):
        exchange_file("a/b/file", content, make_mode=0o700)
        assert (tmp_path / "a/b/file").read_bytes() == content


def test_a_directory_is_not_replaced(tmp_path: Path) -> None:
    with pytest.raises(IsADirectoryError):
        replace_file(str(tmp_path), b"")


@pytest.mark.skipif(not files.HAS_OWNERS, reason="files have no modes")
def test_own_links_are_followed_as_tmp_and_var_of_macos_need_and_the_mode_stays(tmp_path: Path) -> None:
    (tmp_path / "private/var").mkdir(parents=True)
    (tmp_path / "var").symlink_to("private/var")
    os.close(replace_file(f"{tmp_path}/var/file", b"old", mode=0o640))
    os.close(replace_file(f"{tmp_path}/var/file", b"new"))
    assert stat.S_IMODE((tmp_path / "private/var/file").stat().st_mode) == 0o640
    (tmp_path / "private").chmod(0o777)
    with (
        pytest.raises(PermissionError, match=r"private' can be written by other users \(mode 0777\)"),
        files.containing_directory(f"{tmp_path}/var/file", private=True),
    ):
        pass


@pytest.mark.integration
@pytest.mark.parametrize("function", ["lock", "lock_for_process"])
def test_a_lock_excludes_other_processes_leaves_the_file_readable_and_ends_with_its_process(
    tmp_path: Path, function: str
) -> None:
    def take(descriptor: int) -> None:
        files.lock(descriptor, wait=False) if function == "lock" else files.lock_for_process(descriptor)

    file = tmp_path / "agent.pid"
    file.write_bytes(b"42\n")
    command = [sys.executable, "-c", HOLD_LOCK, str(file), function]
    with opened(file, os.O_RDWR) as descriptor:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout.readline().strip() == b"locked"
            with pytest.raises(BlockingIOError):
                take(descriptor)
            assert os.read(descriptor, 9) == b"42\n"
        take(descriptor)


def test_the_usual_directories_are_absolute() -> None:
    assert Path(files.runtime_base()).is_absolute()
    assert Path(files.state_base()).is_absolute()


def test_new_files_belong_to_this_user_and_unknown_users_are_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert (tmp_path / "file").stat().st_uid == files.own_user()
    for find in (files.find_user, files.find_group, files.named_group):
        with pytest.raises(KeyError):
            find("no such name")
