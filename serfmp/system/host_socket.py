"""What a host of Python handlers can do with the descriptor to its worker."""

import sys
from typing import Final

IS_SOCKET: Final = sys.platform != "win32"
"""Whether it can be polled, and written while another thread reads. On Windows it is a pipe that allows neither."""
