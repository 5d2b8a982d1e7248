"""Creates and locks `state_dir`, so that two agents never use the same files (`serfmp.process.state_files`).

Its files decide what runs on this host and on others. So no other user may be able to exchange the directory or write
to it, as for the runtime directory.
"""

from __future__ import annotations

from typing import IO, Final

from serfmp.agent.runtime_directory import open_lock
from serfmp.errors import UserError
from serfmp.paths import containing_directory
from serfmp.process.state_files import DIRECTORY_MODE
from serfmp.system.descriptors import lock_for_process

PARENT_MODE: Final = 0o755
"""Mode of missing directories above `state_dir`, which itself gets 0700."""


def lock_state_directory(path: str) -> IO[str]:
    """Create the directory, and lock it until the supervisor exits. Raise `UserError`."""
    prefix = f"Failed to start the Serf agent: cannot use the state directory '{path}'"
    try:
        with containing_directory(path, make_mode=PARENT_MODE, private=True):
            pass
        with containing_directory(f"{path}/agent.lock", make_mode=DIRECTORY_MODE, private=True) as (directory, name):
            lock = open_lock(directory, name)
    except OSError as error:
        raise UserError(f"{prefix}: {error.strerror}; choose another with -state-dir") from None
    try:
        lock_for_process(lock)
    except OSError:
        lock.close()
        raise UserError(f"{prefix}: another agent uses it; give each agent its own with -state-dir") from None
    return lock
