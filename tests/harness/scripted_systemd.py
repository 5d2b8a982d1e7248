"""Answers the calls of `systemctl` and `journalctl` within the test's process, whether or not the host has systemd."""

import shutil
import subprocess
from pathlib import Path

from serfmp.system import unit


class ScriptedSystemd:
    """Has the `properties` of each unit and the `journal`. It refuses every command that would change something."""

    def __init__(self, monkeypatch):
        self.properties, self.journal = {unit.NAME: {}, unit.RENDERER: {}, unit.REGISTRAR: {}}, ""
        is_dir, which = Path.is_dir, shutil.which
        monkeypatch.setattr(Path, "is_dir", lambda path: str(path) == "/run/systemd/system" or is_dir(path))
        monkeypatch.setattr(shutil, "which", lambda name, **more: name if name == "systemctl" else which(name, **more))
        monkeypatch.setattr(subprocess, "run", self._run)

    def set(self, name=unit.NAME, **properties):
        self.properties[name] |= {"LoadState": "loaded", "NRestarts": "0"} | properties

    def _run(self, words, **_options):
        match words:
            case ["systemctl", "show", "--value", option, name]:
                value = self.properties[name].get(option.removeprefix("--property="), "")
                return subprocess.CompletedProcess(words, 0, f"{value}\n", "")
            case ["journalctl", *_] if self.journal:
                return subprocess.CompletedProcess(words, 0, self.journal, "")
        return subprocess.CompletedProcess(words, 1, "", "Access\n denied\n")
