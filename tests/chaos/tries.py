"""Repeats a scenario if a busy machine may have spoiled it.

A busy machine delays acks and answers, and members that are late are suspected rightly. A fault of the agent fails each
try. Assertions outside of `unless_busy`, such as that no event is lost, must hold at every try; so they come first.
"""

import contextlib
import functools

from tests.harness import Launcher, LoopbackAllocator

TRIES = 3


class DisturbedError(AssertionError):
    """An assertion failed that holds only if the machine has time for the agents."""


@contextlib.contextmanager
def unless_busy():
    """Let a failed assertion in this block cause another try."""
    try:
        yield
    except AssertionError as error:
        raise DisturbedError(str(error)) from error


def retried(test):
    """Run a test up to `TRIES` times, each with a `launch` and a `tmp_path` of its own."""

    @functools.wraps(test)
    def run(launch, tmp_path, **arguments):
        for number in range(1, TRIES + 1):
            directory = tmp_path / f"try-{number}"
            directory.mkdir()
            with (
                contextlib.suppress(*([DisturbedError] if number < TRIES else [])),
                LoopbackAllocator() as loopback,
                Launcher(directory / "agents", loopback) as fresh,
            ):
                test(launch=fresh, tmp_path=directory, **arguments)
                return

    return run
