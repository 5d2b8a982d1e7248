"""Files are written wherever operators keep them, and keep their rights."""

from __future__ import annotations

import ctypes
import errno
import os
import stat
import struct
import subprocess
import tempfile
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from serfmp.config.keyring import read_keyring_file, update_keyring_file
from serfmp.detector.snapshot import SnapshotFile
from serfmp.system.paths import replace_file

OTHER = 65534
CLONE_NEWNS = 0x20000
ACCESS_LIST = "system.posix_acl_access"
ONE_MORE_READER = struct.pack("<I" + "HHi" * 5, 2, 1, 6, -1, 2, 4, 1234, 4, 0, -1, 16, 4, -1, 32, 0, -1)
"""user::rw- user:1234:r-- group::--- mask::r-- other::---"""


@pytest.fixture
def place() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


def write(path: Path, content: bytes, **options: int) -> None:
    os.close(replace_file(str(path), content, **options))


def rights(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


def in_child(action: Callable[[], object]) -> None:
    child = os.fork()
    if child == 0:
        try:
            action()
        except BaseException:  # noqa: BLE001  the parent fails
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def become_other() -> None:
    os.setgroups([])
    os.setgid(OTHER)
    os.setuid(OTHER)


def mount(*arguments: str | Path) -> None:
    """Mount something for this process only."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", *arguments], check=True)


def mounted_alone(place: Path, content: bytes) -> Path:
    """Return a file that is mounted from a disk of 64 KiB into a directory of its own."""
    for name in ("disk", "etc"):
        (place / name).mkdir()
    mount("-t", "tmpfs", "-o", "size=64k", "none", place / "disk")
    (place / "disk/file").write_bytes(content)
    (place / "etc/file").touch()
    mount("--bind", place / "disk/file", place / "etc/file")
    return place / "etc/file"


def set_attribute(path: Path, name: str, value: bytes) -> None:
    try:
        os.setxattr(path, name, value)
    except OSError as error:
        pytest.skip(f"the file system has no {name}: {error}")


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize("directory", ["rw", "ro"])
def test_a_file_that_is_mounted_alone_is_written_in_place(place: Path, directory: str) -> None:
    def check() -> None:
        file = mounted_alone(place, b"old")
        mount("--rbind", file.parent, file.parent)
        mount("-o", f"remount,bind,{directory}", file.parent)
        for content in (b"longer than before", b"short", b""):
            write(file, content, mode=0o640, gid=OTHER)
            assert (place / "disk/file").read_bytes() == content
        assert rights(file) == (0, OTHER, 0o640)
        snapshot = SnapshotFile(str(file))
        snapshot.write(["a"], replace=True)
        snapshot.write(["b"], replace=False)
        assert file.read_bytes() == b"a\nb\n"
        assert list(file.parent.iterdir()) == [file]

    in_child(check)


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize("name", ["etc/file", "disk/file"])
def test_a_full_disk_leaves_content_and_mode_as_they_were(place: Path, name: str) -> None:
    def check() -> None:
        mounted_alone(place, b"old")
        file = place / name
        before = rights(file)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            write(file, b"x" * 1_000_000, mode=0o400)
        assert (file.read_bytes(), rights(file)) == (b"old", before)
        assert list(file.parent.iterdir()) == [file]

    in_child(check)


@pytest.mark.integration
@pytest.mark.root
def test_the_error_of_a_file_that_is_mounted_read_only_says_so(place: Path) -> None:
    def check() -> None:
        file = mounted_alone(place, b"old")
        mount("-o", "remount,bind,ro", file)
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            write(file, b"new")

    in_child(check)


@pytest.mark.integration
@pytest.mark.root
def test_a_mounted_keyring_is_written_after_the_host_has_removed_its_name(place: Path) -> None:
    def check() -> None:
        file = mounted_alone(place, b"[]")
        (place / "disk/file").unlink()
        update_keyring_file(str(file), [], [b"k" * 16])
        assert read_keyring_file(str(file)) == (b"k" * 16,)

    in_child(check)


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize(
    ("directory_mode", "before", "after"),
    [
        (0o755, (OTHER, OTHER, 0o600), (OTHER, OTHER, 0o600)),
        (0o711, (OTHER, OTHER, 0o600), (OTHER, OTHER, 0o600)),
        (0o777, (0, OTHER, 0o660), (0, OTHER, 0o660)),
        (0o777, (0, OTHER, 0o640), (OTHER, OTHER, 0o640)),
        (0o777, (0, 0, 0o644), (OTHER, OTHER, 0o604)),
    ],
)
@pytest.mark.linux
def test_a_user_without_privileges_keeps_as_many_rights_as_possible(
    place: Path, directory_mode: int, before: tuple[int, int, int], after: tuple[int, int, int]
) -> None:
    file = place / "file"
    file.write_text("old")
    os.chown(file, *before[:2])
    file.chmod(before[2])
    place.chmod(directory_mode)
    in_child(lambda: (become_other(), write(file, b"new")))  # type: ignore[func-returns-value]
    assert (file.read_bytes(), rights(file)) == (b"new", after)
    assert list(place.iterdir()) == [file]


@pytest.mark.integration
@pytest.mark.root
def test_an_owner_that_cannot_be_set_is_an_error_and_nothing_changes(place: Path) -> None:
    def check() -> None:
        become_other()
        write(place / "file", b"old")
        with pytest.raises(PermissionError):
            write(place / "file", b"new", uid=0, mode=0o644)

    place.chmod(0o777)
    in_child(check)
    assert ((place / "file").read_bytes(), rights(place / "file")) == (b"old", (OTHER, OTHER, 0o600))
    assert list(place.iterdir()) == [place / "file"]


def test_the_default_mode_is_only_for_new_files(place: Path) -> None:
    for options, mode in [({"default_mode": 0o644}, 0o644), ({"mode": 0o440}, 0o440), ({"default_mode": 0o644}, 0o440)]:
        write(place / "file", b"text", **options)
        assert rights(place / "file")[2] == mode


@pytest.mark.parametrize(("name", "value"), [(ACCESS_LIST, ONE_MORE_READER), ("user.origin", b"ansible")])
@pytest.mark.linux
def test_a_replaced_file_keeps_its_attributes(place: Path, name: str, value: bytes) -> None:
    file = place / "file"
    file.write_text("old")
    set_attribute(file, name, value)
    before = file.stat()
    write(file, b"new")
    assert os.getxattr(file, name) == value
    assert file.stat().st_mode == before.st_mode
    assert file.stat().st_ino != before.st_ino


@pytest.mark.linux
def test_a_replaced_file_does_not_gain_the_default_access_list_of_its_directory(place: Path) -> None:
    (place / "file").write_text("old")
    set_attribute(place, "system.posix_acl_default", ONE_MORE_READER)
    write(place / "file", b"new")
    assert ACCESS_LIST not in os.listxattr(place / "file")


def test_a_pipe_is_refused(place: Path) -> None:
    os.mkfifo(place / "pipe")
    with pytest.raises(OSError, match="not a regular file"):
        write(place / "pipe", b"new")
    assert (place / "pipe").is_fifo()


def test_a_file_with_the_longest_name_is_written(place: Path) -> None:
    write(place / ("ü" * 127), b"new")
    assert [file.read_bytes() for file in place.iterdir()] == [b"new"]
