"""Limits the wait for an answer from another process or thread, which may be stuck and never answer."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from serfmp.model.questions import AnswerT, Callback
    from serfmp.process.loop import Loop


def with_timeout(loop: Loop, seconds: float, callback: Callback[AnswerT], timeout_error: str) -> Callback[AnswerT]:
    """Return a function that passes its first answer to `callback`, and ignores later ones.

    Without an answer within `seconds` from now, `callback` gets None and `timeout_error`.
    """
    waiting = [callback]

    def answer(value: AnswerT | None, error: str) -> None:
        timer.cancel()
        if waiting:
            # Popping also releases what the callback refers to, such as a client, while the late answer is awaited.
            waiting.pop()(value, error)

    timer = loop.call_later(seconds, partial(answer, None, timeout_error))
    return answer
