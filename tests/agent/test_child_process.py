"""Requests and answers between the supervisor and its children."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import pytest

from serfmp.agent.child_process import Process, ProcessState
from serfmp.agent.process_table import ProcessTable
from serfmp.model.requests import JoinRequest
from serfmp.process import frames
from serfmp.process.control import ControlSocket, receive_blocking
from serfmp.process.loop import Loop


def connect(process: Process, loop: Loop) -> socket.socket:
    """Give a process a new control socket. Return the end of the child."""
    if process.control is not None:
        process.control.close()
    ours, theirs = socket.socketpair()
    process.control = ControlSocket(ours, loop, lambda _frame: None, lambda: None)
    theirs.settimeout(0)
    return theirs


def test_only_the_generation_that_has_asked_gets_the_answer() -> None:
    process, loop = Process("mdns", 0, 0, {}), Loop()
    with connect(process, loop) as first:
        process.answer_to(1)("in time", "")
        assert receive_blocking(first) == frames.AnswerFrame(1, "in time", "")
        answer = process.answer_to(2)
        with connect(process, loop) as second:
            answer("late", "")
            with pytest.raises(BlockingIOError):
                receive_blocking(second)
            process.control.close()  # type: ignore[union-attr]


def test_a_detector_that_is_starting_gets_each_request_once() -> None:
    agent: Any = SimpleNamespace(loop=Loop(), config=SimpleNamespace(workers=1, orchestration=False), started=True)
    table, answers = ProcessTable(agent, agent.loop, SimpleNamespace(log=print)), []
    table._relay = SimpleNamespace(table_changed=False)  # type: ignore[assignment]
    detector = Process("detector", 0, 0, {})
    table._processes.append(detector)
    with connect(detector, agent.loop) as child:
        detector.state = ProcessState.STARTING
        table.ask("detector", JoinRequest(("a",), False), lambda value, error: answers.append((value, error)))
        table._on_frame(detector, frames.Ready())
        request = receive_blocking(child)
        assert request.body == ["join", ["a"], False, False]
        with pytest.raises(BlockingIOError):
            receive_blocking(child)
        table._on_frame(detector, frames.AnswerFrame(request.number, 1, ""))
        assert answers == [(1, "")]
        detector.control.close()  # type: ignore[union-attr]
