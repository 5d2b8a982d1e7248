"""The child processes of a worker, each of which leads a process group.

Background processes of scripts are ended with their groups when the agent stops. Daemons that have started a session of
their own are left alone.
"""

from collections.abc import Callable
from typing import Final

from serfmp.process.loop import Loop
from serfmp.system.scripts import Group, Spawner, take_exit, watch_exits

EXITS_PER_ITERATION: Final = 64


class Children:
    """Starts child processes and reports their exit. Create at most one `Children` per process."""

    def __init__(self, loop: Loop, open_files: int = 0) -> None:
        self._loop = loop
        self._running: dict[int, Group] = {}
        self._on_exit: dict[int, Callable[[int], None]] = {}
        self._background: dict[int, Group] = {}
        """The process groups whose leader has exited, by the leader's pid."""
        self.spawner = Spawner(watch_exits(loop, self.collect), open_files)

    def watch(self, group: Group, on_exit: Callable[[int], None]) -> None:
        """Call `on_exit(code)` when the process group's leader exits."""
        self._running[group.pid], self._on_exit[group.pid] = group, on_exit

    def collect(self) -> None:
        """Reap exited children, and call their `on_exit` callbacks."""
        for _ in range(EXITS_PER_ITERATION):
            if (ended := take_exit(self._running)) is None:
                return
            pid, code = ended
            if (group := self._running.pop(pid, None)) is not None:
                if group.exists():
                    self._background[pid] = group
                self._on_exit.pop(pid)(code)
        self._loop.call_soon(self.collect)

    def count_groups(self) -> int:
        """Forget empty process groups, whose IDs may be reused. Return the number of remaining groups."""
        self.collect()
        self._background = {pid: group for pid, group in self._background.items() if group.exists()}
        return len(self._background) + len(self._running)

    def list_background(self) -> list[int]:
        """Return the IDs of the process groups whose leader has exited."""
        return list(self._background)

    def stop_background(self, stop: Callable[[Group], object]) -> None:
        """Apply `stop` (`Group.terminate` or `Group.kill`) to each process group whose leader has exited."""
        self.count_groups()
        for group in self._background.values():
            stop(group)
