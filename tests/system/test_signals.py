"""The contract of `serfmp.system.signals`, on each back end."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

REQUESTS = {
    "SIGINT": "LEAVE",
    "SIGBREAK": "LEAVE",
    "SIGTERM": "STOP",
    "SIGHUP": "RELOAD",
    "SIGUSR1": "METRICS",
    "SIGCHLD": "COLLECT",
    "SIGUSR2": "",
    "SIGALRM": "",
}
NAMES = [name for name in REQUESTS if hasattr(signal, name)]
EXPECTED = [REQUESTS[name] for name in NAMES if REQUESTS[name]]

BEGIN = f"""
import select, signal
from serfmp.system import signals
def raise_all():
    for name in {NAMES}:
        signal.raise_signal(getattr(signal, name))
def receive():
    receiver = signals.Receiver(lambda request: print(request.name))
    return lambda: [receiver.read() for _ in iter(lambda: select.select([receiver], [], [], 0.2)[0], [])]
"""


def output(program):
    command = [sys.executable, "-c", BEGIN + program]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


def test_signals_arrive_as_requests_in_order():
    assert output("read = receive(); raise_all(); read()") == EXPECTED


def test_a_signal_that_arrives_while_handlers_are_installed_is_received():
    program = """
install = signal.signal
signal.signal = lambda number, handler: (install(number, handler), signal.raise_signal(number))
receive()()
"""
    assert sorted(output(program)) == sorted(EXPECTED)


def test_a_child_ignores_the_signals_of_its_supervisor():
    script = "read = receive(); signals.ignore_supervisor_signals(); raise_all(); read(); print('alive')"
    assert output(script) == ["alive"]


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has this event")
def test_closing_the_console_requests_a_leave_and_gives_it_time():
    # Windows starts a thread with this function, and ends the process when it returns.
    program = """
import ctypes, threading
receiver = signals.Receiver(lambda request: print(request.name))
closing = threading.Thread(target=ctypes.windll.kernelbase.CtrlRoutine, args=[2], daemon=True)
closing.start()
select.select([receiver], [], [], 30)
receiver.read()
print(closing.is_alive())
"""
    assert output(program) == ["LEAVE", "True"]
