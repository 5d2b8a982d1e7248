"""Standard output is written without waiting, and lost lines are counted."""

from __future__ import annotations

import os
import select
import threading
from typing import TYPE_CHECKING

import pytest

from serfmp.agent.logs.terminal import QUEUE_LIMIT, Terminal
from serfmp.config.settings import AgentConfig
from serfmp.process.frames import LogLine
from serfmp.process.loop import Loop
from tests.harness.waiting import let_pass

if TYPE_CHECKING:
    from pathlib import Path

WHEN = 1_700_000_000.0
CONFIG = AgentConfig("n")


def line(level: str, component: str, text: str) -> LogLine:
    return LogLine(1, WHEN, level, component, text)


def test_log_lines_follow_the_banner_in_order(tmp_path: Path) -> None:
    path = tmp_path / "out"
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY)
    terminal = Terminal(Loop(), CONFIG, descriptor)
    terminal.log(line("INFO", "serf", "first"))
    terminal.log(line("DEBUG", "serf", "hidden"))
    terminal.output("Banner")
    terminal.info()
    terminal.release()
    terminal.log(line("WARN", "agent", "second\nline"))
    terminal.drain(1.0)
    os.close(descriptor)
    lines = path.read_text().split("\n")
    assert lines[:2] == ["==> Banner", ""]
    assert lines[2].startswith("    20")
    assert lines[2].endswith(" [INFO] serf: first")
    assert lines[3].endswith(" [WARN] agent: second")
    assert lines[4] == "line"


def test_a_full_pipe_never_blocks_and_lost_lines_are_reported() -> None:
    loop = Loop()
    reader, writer = os.pipe()
    terminal = Terminal(loop, CONFIG, writer)
    terminal.release()
    for number in range(20_000):
        terminal.log(line("INFO", "serf", f"line {number} {'x' * 100}"))
    assert terminal.dropped > 0
    os.set_blocking(reader, False)
    received = bytearray()
    while True:
        try:
            received += os.read(reader, 1 << 20)
        except BlockingIOError:
            if received.endswith(b"\n") and len(received) > QUEUE_LIMIT:
                break
        loop.call_soon(lambda: None)
        loop.run_once()
    terminal.log(line("INFO", "serf", "after"))
    terminal.drain(1.0)
    received += os.read(reader, 1 << 20)
    assert f"{terminal.dropped} log lines were dropped" in received.decode()
    assert received.decode().endswith("serf: after\n")
    os.close(reader)
    os.close(writer)


def test_a_closed_pipe_is_no_error() -> None:
    reader, writer = os.pipe()
    terminal = Terminal(Loop(), CONFIG, writer)
    terminal.release()
    os.close(reader)
    terminal.output("unread")
    terminal.drain(0.1)
    os.close(writer)


def test_log_lines_of_a_failed_start_go_to_standard_error(capfd: pytest.CaptureFixture[str]) -> None:
    terminal = Terminal(Loop(), CONFIG, os.open(os.devnull, os.O_WRONLY))
    terminal.log(line("ERR", "agent", "the reason"))
    terminal.explain(Terminal(Loop(), CONFIG, descriptor=2))
    assert "[ERR] agent: the reason" in capfd.readouterr().err


@pytest.mark.integration
@pytest.mark.linux
def test_drain_waits_for_a_slow_terminal_while_it_makes_progress() -> None:
    reader, writer = os.openpty()
    text, received = "x" * 200_000, bytearray()

    def read_slowly() -> None:
        while len(received) < len(text) and select.select([reader], [], [], 10)[0]:
            received.extend(os.read(reader, 2000))
            let_pass(0.04)

    thread = threading.Thread(target=read_slowly)
    thread.start()
    terminal = Terminal(Loop(), CONFIG, writer)
    terminal.raw(text)
    terminal.drain(2.0)
    thread.join()
    os.close(reader)
    os.close(writer)
    assert len(received) == len(text)
