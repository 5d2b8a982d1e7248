"""An agent with the Python handlers of a text."""

import json
import textwrap

import psutil

from serfmp.client import Client
from tests.harness import eventually
from tests.harness.files import lines

HEAD = """\
import asyncio, atexit, fcntl, logging, os, signal, subprocess, sys, threading
from pathlib import Path
from serfmp.handlers import *
HERE = Path(__file__).parent

def note(text):
    with open(HERE / "notes", "a") as file:
        file.write(f"{text}\\n")

def wait_for_gate():
    with open(HERE / "gate") as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)

@query("pid")
def pid(event):
    return str(os.getpid())
"""


class Node:
    """An agent with the handlers of a text."""

    def __init__(self, launch, directory, text, settings, **options):
        self.directory = directory
        self.write(text)
        (directory / "agent.json").write_text(json.dumps({"handlers": [f"{directory}/ops.py"], **settings}))
        self.agent = launch.serfmp("a", extra=[f"-config-file={directory}/agent.json"], **options)
        self.client = Client(str(self.agent.options.rpc), auth=settings.get("rpc_auth", ""))

    def write(self, text):
        (self.directory / "ops.py").write_text(HEAD + textwrap.dedent(text))

    def handler(self, name):
        return next(handler for handler in self.client.handlers() if handler.name == name)

    def result(self, name, number):
        return eventually(lambda: [run for run in self.handler(name).last if run.invocation == number], 60, name)[0]

    def run(self, name, event="", payload=b""):
        return self.result(name, self.client.run_handler(name, event, payload)[0])

    def ask(self, name, payload=b""):
        return next(iter(self.client.query(name, payload, timeout_s=60, failures=True))).payload

    def notes(self):
        return lines(self.directory / "notes")


def is_running(pid):
    try:
        return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def wait_gone(pid):
    eventually(lambda: not psutil.pid_exists(int(pid)), 60, f"process {pid} has ended")
