"""The handlers and checks of the scenarios, which must work on each system: `script.py ACTION [FILE]`."""

import json
import os
import subprocess
import sys
import threading
from pathlib import Path

match sys.argv[1:]:
    case ["echo"]:
        sys.stdout.buffer.write(sys.stdin.buffer.read())
    case ["record", name]:
        variables = {key: value for key, value in os.environ.items() if key.startswith("SERF_")}
        with Path(name).open("a", encoding="ascii") as file:
            file.write(json.dumps({**variables, "input": sys.stdin.buffer.read().decode("latin-1")}) + "\n")
    case ["exists", name]:
        sys.exit(not Path(name).exists())
    case ["hang", name]:
        subprocess.run([sys.executable, "-I", "-S", __file__, "wait", name], check=False)
    case ["daemon", name]:
        flags = subprocess.CREATE_BREAKAWAY_FROM_JOB | subprocess.DETACHED_PROCESS if sys.platform == "win32" else 0
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        command = [sys.executable, "-I", "-S", __file__, "wait", name]
        subprocess.Popen(command, start_new_session=True, creationflags=flags, **streams)
    case ["wait", name]:
        Path(name).touch()
        threading.Event().wait(1000)
    case unknown:
        sys.exit(f"unknown action: {unknown}")
