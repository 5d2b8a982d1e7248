"""Each back end serves a setting, or refuses it in one sentence. Paths are written as the system writes them."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest

from serfmp.agent.runtime_directory import RuntimeDirectory
from serfmp.config.build import build_config
from serfmp.config.declarations import SettingError
from serfmp.config.keyring import read_keyring_file, update_keyring_file
from serfmp.config.settings import AgentConfig
from serfmp.config.template import Template
from serfmp.detector.snapshot import SnapshotFile
from serfmp.process.state_files import DamagedFileError, read_state, write_state
from serfmp.render.destination import Destination, LockedError
from serfmp.render.plan import RenderState
from serfmp.render.settings import parse_template
from serfmp.system import BACK_END

RENDER = {"source": "a.j2", "destination": "a"}


def build(**given: object) -> AgentConfig:
    return build_config({"bind": "127.0.0.1", **given}, lambda _warning: None)


def test_defaults_work() -> None:
    config = build(orchestration=True)
    assert config.start_method == ("fork" if BACK_END == "linux" else "exec")
    assert Path(config.runtime_dir).is_absolute()
    assert Path(config.state_dir).parts[-3:-1] == ("serfmp", "nodes")


@pytest.mark.parametrize(
    ("key", "value", "able", "text"),
    [
        ("start_method", "exec", "linux posix windows", ""),
        ("start_method", "fork", "linux", "no safe fork"),
        ("rpc_addr", "unix:///tmp/rpc", "linux posix", "has no unix sockets"),
        ("http_addr", "/tmp/http", "linux posix", "has no unix sockets"),
        ("metrics_addr", "unix:/tmp/metrics", "linux posix", "has no unix sockets"),
        ("metrics_addr", "127.0.0.1:9464", "linux posix windows", ""),
        ("enable_syslog", True, "linux posix", "no syslog"),
        ("monitor_group", "daemon", "linux posix", "no groups"),
        ("event_handlers", [{"run": "x", "limits": {"address_space": "1GiB"}}], "linux", "limits.address_space"),
        ("event_handlers", [{"run": "x", "limits": {"open_files": 64}}], "linux posix", "limits.open_files"),
        ("event_handlers", [{"render": RENDER}], "linux posix windows", ""),
        ("event_handlers", [{"render": {**RENDER, "mode": "0600"}}], "linux posix", "remove 'mode'"),
        ("log_file", "logs\new.log", "linux posix", "write a backslash as"),
    ],
)
def test_a_setting_is_served_or_refused(key: str, value: object, able: str, text: str) -> None:
    if BACK_END in able:
        build(**{key: value})
        return
    with pytest.raises(SettingError, match=text) as caught:
        build(**{key: value})
    assert caught.value.key == key
    assert "\n" not in str(caught.value)


def test_the_flag_of_a_template_takes_absolute_paths(tmp_path: Path) -> None:
    source, destination = str(tmp_path / "a.j2"), (tmp_path / "a").as_posix()
    assert parse_template(f"{source}:{destination}:x C:\\y") == Template(source, destination, reload="x C:\\y")
    assert parse_template("a:b:c") == Template("a", "b", reload="c")


def test_a_start_removes_the_runtime_directories_of_ended_agents() -> None:
    with tempfile.TemporaryDirectory() as short:  # unix sockets have short paths
        RuntimeDirectory(AgentConfig("ended", runtime_dir=short)).release()
        runtime = RuntimeDirectory(AgentConfig("next", runtime_dir=short))
        assert set(Path(short).iterdir()) - {runtime.link} == {runtime.path}
        assert runtime.is_whole
        runtime.release()


def test_a_snapshot_is_compacted_into_a_new_file_with_the_line_ends_of_serf(tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    snapshot = SnapshotFile(str(path))
    snapshot.write(["clock: 1"], replace=True)
    before = path.stat().st_ino
    snapshot.write(["clock: 2"], replace=True)
    snapshot.write(["leave"], replace=False)
    assert path.read_bytes() == b"clock: 2\nleave\n"
    assert path.stat().st_ino != before


def test_a_keyring_is_replaced_by_a_new_file_while_it_is_locked(tmp_path: Path) -> None:
    path, old, new = tmp_path / "keyring", bytes(16), bytes(32)
    path.write_text(json.dumps(["A" * 22 + "=="]))
    before = path.stat().st_ino
    update_keyring_file(str(path), [old], [new])
    assert read_keyring_file(str(path)) == (new,)
    assert path.stat().st_ino != before


def test_a_state_file_keeps_all_bytes_and_is_set_aside_if_damaged(tmp_path: Path) -> None:
    path, content = tmp_path / "state" / "values", bytes(range(256))
    write_state(str(path), 1, content)
    assert read_state(str(path), 1) == content
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(DamagedFileError, match=r"renamed it to values\.damaged$"):
        read_state(str(path), 1)
    assert [file.name for file in path.parent.iterdir()] == ["values.damaged"]


def test_a_destination_has_one_renderer_and_keeps_its_memory(tmp_path: Path) -> None:
    first, second = Destination(str(tmp_path / "a")), Destination(str(tmp_path / "a"))
    first.open()
    first.remember(RenderState(is_owed=True))
    first.write(b"new\n", Template(**RENDER))
    first.back_up(b"old\n", Template(**RENDER))
    with pytest.raises(LockedError):
        second.open()
    first.close()
    second.open()
    assert (second.state.is_owed, second.read()[0], (tmp_path / "a.bak").read_bytes()) == (True, b"new\n", b"old\n")
    second.close()
