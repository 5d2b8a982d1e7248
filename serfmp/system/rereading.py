"""Retries a blocking read whose caller would otherwise continue as if the file were missing."""

import time
from collections.abc import Callable
from typing import Final, TypeVar

from serfmp.errors import UserError, is_transient

PAUSES: Final = (0.1, 0.4, 1.5)
"""Seconds before each retry. They delay the agent's startup if a file stays unreadable."""

T = TypeVar("T")


def read_with_retries(read: Callable[[], T]) -> T:
    """Return `read()`, retrying after transient errors. Raise any other error, or that of the last attempt."""
    for pause in PAUSES:
        try:
            return read()
        except (OSError, UserError) as error:
            if not is_transient(error):
                raise
        time.sleep(pause)
    return read()
