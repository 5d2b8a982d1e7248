"""Destinations on a real disk, and the text of checks."""

import os
import subprocess

import pytest

from serfmp.config.template import Template
from serfmp.errors import UserError
from serfmp.render.destination import Destination, LockedError
from serfmp.render.plan import RenderState, View, change, render_update
from serfmp.system.posix.commands import with_argument

needs_root = pytest.mark.root


def update(path, content, **fields):
    """Carry out an attempt in which all commands succeed. Return what they saw."""
    file, template, seen = Destination(str(path)), Template("t", str(path), **fields), []
    try:
        file.open()
        render = content if callable(content) else lambda _serial: content
        steps = change(
            [render_update(template, file, render, 1000.0)], View(1000.0, "own", {"own": "alive"}, 1.0, False)
        )
        command = next(steps)
        while True:
            seen.append((command.text, oct(os.stat(command.path or path).st_mode)[-3:]))  # noqa: PTH116
            command = steps.send("")
    except StopIteration:
        return seen
    finally:
        file.close()


def test_a_changed_file_is_checked_with_its_rights_and_reloaded_once(tmp_path):
    path, fields = tmp_path / "a.conf", {"check": "check", "reload": "reload", "mode": 0o640, "backup": True}
    assert update(path, b"one", **fields) == [("check", "640"), ("reload", "640")]
    assert update(path, b"one", **fields) == []
    assert len(update(path, b"", **fields)) == 2
    assert {file.name: file.read_bytes() for file in tmp_path.glob("a*")} == {"a.conf": b"", "a.conf.bak": b"one"}
    assert [file.name for file in tmp_path.glob(".*")] == [".a.conf.lock"]


@needs_root
def test_a_changed_mode_or_owner_is_applied_though_the_text_is_the_same(tmp_path):
    path = tmp_path / "a"
    update(path, b"one")
    assert update(path, b"one", mode=0o600, owner="1234:1235", reload="reload") == []
    assert (path.stat().st_mode & 0o777, path.stat().st_uid, path.stat().st_gid) == (0o600, 1234, 1235)


def test_the_serial_grows_with_each_change_and_is_no_change_by_itself(tmp_path):
    serials = []
    for text in ("one", "one", "two", "three"):
        update(tmp_path / "zone", lambda serial, text=text: f"{serial} {text}".encode())
        serials.append(int((tmp_path / "zone").read_text().split()[0]))
    assert serials == [1000, 1000, 1001, 1002]


@pytest.mark.parametrize(("stored", "reloads"), [(b"", 0), (b"reload", 1), (b'{"is_owed": fal', 1), (b"[1]", 1)])
def test_a_lock_file_of_the_first_format_or_a_damaged_one_loses_no_reload(tmp_path, stored, reloads):
    (tmp_path / "a").write_text("77")
    os.utime(tmp_path / "a", (77, 77))
    (tmp_path / ".a.lock").write_bytes(stored)
    assert len(update(tmp_path / "a", lambda serial: b"%d" % serial, reload="reload")) == reloads
    assert (tmp_path / "a").read_text() == "77"


def test_the_memory_outlives_the_renderer_and_the_removal_of_the_lock_file(tmp_path):
    state, file = RenderState(True, 5, frozenset({"a", "k\udcf6ln"}), 7, 1.5), Destination(str(tmp_path / "a"))
    file.open()
    file.remember(state)
    (tmp_path / ".a.lock").unlink()
    file.open()
    following = Destination(file.path)
    with pytest.raises(LockedError, match="another renderer"):
        following.open()
    file.close()
    following.open()
    following.close()
    assert following.state == state


def test_links_are_followed_again_for_each_write(tmp_path):
    file = Destination(str(tmp_path / "current/a"))
    for release in ("one", "two"):
        (tmp_path / release).mkdir()
        (tmp_path / "current").unlink(missing_ok=True)
        (tmp_path / "current").symlink_to(release)
        file.open()
        file.write(release.encode(), Template("t", file.path))
    file.close()
    assert [(tmp_path / release / "a").read_text() for release in ("one", "two")] == ["one", "two"]


@needs_root
@pytest.mark.parametrize("name", ["a", ".a.lock"])
@pytest.mark.parametrize("kind", ["link", "pipe", "directory"])
def test_links_of_other_users_and_special_files_are_refused(tmp_path, name, kind):
    precious, path = tmp_path / "precious", tmp_path / name
    precious.write_text("precious")
    {"link": lambda: path.symlink_to(precious), "pipe": lambda: os.mkfifo(path), "directory": path.mkdir}[kind]()
    os.lchown(path, 1234, 1234)
    with pytest.raises(UserError, match=f"cannot (write|open) {path}: "):
        update(tmp_path / "a", b"new", check="check")
    assert precious.read_text() == "precious"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("echo a", "a"),
        ("\necho a\n\n", "a"),
        ("echo a;", "a"),
        ("echo a ; # it's a comment\n# and another\n", "a"),
        ("true # first\necho a#b", "a#b"),
        ('echo \'a; #\' "b\\" #"', 'a; # b" #'),
        ("echo a \\\n", "a"),
        ("echo a\\;", "a;"),
        ("echo $# ${#1}", "1 4"),
        ("echo a\r\n", "a"),
    ],
)
def test_the_path_is_the_last_argument_of_a_check_however_the_check_ends(text, words):
    ran = subprocess.run(["sh", "-c", with_argument(text), "sh", "FILE"], capture_output=True, text=True, check=True)
    assert ran.stdout == f"{words} FILE\n"
