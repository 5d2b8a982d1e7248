"""Polls descriptors on Linux, using epoll."""

import select
import sys
from typing import Final

assert sys.platform == "linux"

READ: Final = select.EPOLLIN
WRITE: Final = select.EPOLLOUT
ERROR: Final = select.EPOLLERR | select.EPOLLHUP

Poller: Final = select.epoll
