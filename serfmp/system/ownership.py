"""Checks that only root can modify or replace the file at a path. Tasks that run as root must pass this check."""

import errno
import os
import stat
from pathlib import Path
from typing import Final

LINKS_FOLLOWED: Final = 40
"""Number of links after which a path counts as a loop, as in Linux."""


def find_changeable(path: Path) -> Path | None:
    """Return the first component of `path` that a non-root user can modify, if any.

    Symlinks are followed, and every directory traversed is checked, because its owner can replace everything below it.
    A symlink's own owner and mode are irrelevant. Raise OSError if the path cannot be resolved.
    """
    place, links = Path("/"), 0
    ahead = list(path.absolute().parts)
    while ahead:
        name = ahead.pop(0)
        following = place.parent if name == ".." else place / name
        status = following.lstat()
        if stat.S_ISLNK(status.st_mode):
            links += 1
            if links > LINKS_FOLLOWED:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            ahead[:0] = following.readlink().parts
        elif status.st_uid or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            return following
        else:
            place = following
    return None
