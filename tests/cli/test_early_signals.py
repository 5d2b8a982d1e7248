"""Signals that arrive while a command still reads its settings."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness import LoopbackAllocator, eventually
from tests.harness.images import write_launcher

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


@pytest.fixture
def pipe(tmp_path: Path) -> Path:
    """Return a named pipe: a command that reads it waits until the test writes."""
    path = tmp_path / "settings.toml"
    os.mkfifo(path)
    return path


@contextmanager
def opened(pipe: Path) -> Iterator[int]:
    """Wait until a command reads the pipe, and yield a descriptor to write its content."""

    def open_it() -> int:
        return os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)

    descriptor = eventually(open_it, DEADLINE_S, "the command reads its settings", ignoring=(OSError,))
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("command", ["agent", "render"])
def test_a_hangup_reloads_the_settings_after_the_start(
    command: str, pipe: Path, tmp_path: Path, loopback: LoopbackAllocator
) -> None:
    log, template = tmp_path / "log", tmp_path / "template"
    template.touch()
    flags, content, reloaded = {
        "agent": (
            [f"-config-file={pipe}", f"-bind={loopback.endpoint()}", f"-runtime-dir={tmp_path.parent}"],
            f'rpc_addr = "{loopback.endpoint()}"',
            "Reloaded: nothing has changed",
        ),
        "render": (
            [f"-config={pipe}", f"-rpc-addr={loopback.endpoint()}"],
            f'[[template]]\nsource = "{template}"\ndestination = "{tmp_path}/file"',
            "reloaded the settings and 1 template",
        ),
    }[command]
    with log.open("wb") as out:
        process = subprocess.Popen([sys.executable, "-m", "serfmp", command, *flags], stdout=out, stderr=out)
    try:
        with opened(pipe) as settings:
            process.send_signal(signal.SIGHUP)
            pipe.unlink()
            pipe.write_text(content)
            os.write(settings, content.encode())
        eventually(lambda: reloaded in log.read_text(), DEADLINE_S, "the settings were read again")
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


def test_an_interrupt_ends_the_agent_without_an_error(pipe: Path) -> None:
    """Service managers count exit code 1 as a failure."""
    process = subprocess.Popen(
        [sys.executable, "-m", "serfmp", "agent", f"-config-file={pipe}"], stderr=subprocess.PIPE
    )
    with opened(pipe):
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=DEADLINE_S)[1] == b""
        assert process.returncode == -signal.SIGINT


def can_unshare() -> bool:
    program = shutil.which("unshare")
    return program is not None and subprocess.run([program, "--pid", "--fork", "true"], check=False).returncode == 0


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or not can_unshare(), reason="needs root and process namespaces")
@pytest.mark.parametrize(
    ("command", "flag", "number"),
    [
        ("agent", "-config-file", signal.SIGTERM),
        ("agent", "-config-file", signal.SIGINT),
        ("render", "-config", signal.SIGTERM),
    ],
)
def test_the_first_process_of_a_container_ends_on_a_signal(command: str, flag: str, number: int, pipe: Path) -> None:
    """The kernel drops signals to such a process if they have no handler."""
    words = ["unshare", "--pid", "--fork", "--kill-child", sys.executable, "-m", "serfmp", command, f"{flag}={pipe}"]
    outer = subprocess.Popen(words)
    try:
        with opened(pipe):
            first = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text()
            os.kill(int(first), number)
        # After closing the pipe: Python handles a signal that arrives just before a read only once the read returns.
        assert outer.wait(DEADLINE_S) == 128 + number
    finally:
        outer.kill()
        outer.wait()


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or not can_unshare(), reason="needs root and process namespaces")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("command", ["agent", "render", "containers"])
def test_the_image_obeys_a_signal_that_arrives_while_python_starts(command: str, number: int, pipe: Path) -> None:
    pipe.with_name("sitecustomize.py").write_text(f"open({str(pipe)!r}).read()")
    launcher = write_launcher(pipe.with_name("serfmp-launcher"))
    words = ["unshare", "--pid", "--fork", "--kill-child", str(launcher), command, "-help"]
    with subprocess.Popen(words, env=os.environ | {"PYTHONPATH": str(pipe.parent)}) as outer:
        with opened(pipe):
            os.kill(int(Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text()), number)
        assert outer.wait(DEADLINE_S) == 128 + number
