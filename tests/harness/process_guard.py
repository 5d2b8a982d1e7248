"""Keeps unit tests from starting processes, so that the marks of a test tell the truth about its tier."""

import sys

import pytest

START_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.spawn", "os.system"})
"""The audit events with which Python announces a new process."""


class ProcessGuard:
    """Fails the running test at the start of a process, while `is_armed`. Python cannot remove its audit hook."""

    def __init__(self) -> None:
        self.is_armed = False
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, _arguments: tuple[object, ...]) -> None:
        if self.is_armed and event in START_EVENTS:
            pytest.fail(
                f"this test starts a process ({event}). Mark it with @pytest.mark.integration, "
                "or its whole file with pytestmark = pytest.mark.integration"
            )
