"""Sends numbered events through a host with systemd, for a handler that notes each in `NUMBERS`."""

import threading
from contextlib import contextmanager

NUMBERS = "/var/lib/serfmp/numbers"
HANDLER = f'event_handlers = ["user:numbered=cat >> {NUMBERS}"]\n'


@contextmanager
def sending_events(host):
    """Send numbered events inside the block, and provide the growing list of those that the agent has accepted."""
    accepted, stop = [], threading.Event()

    def send_all():
        for number in range(10_000):
            if stop.wait(0.1):
                return
            if host.attempt(f"serfmp event -coalesce=false numbered {number}").returncode == 0:
                accepted.append(str(number))

    sender = threading.Thread(target=send_all)
    sender.start()
    try:
        yield accepted
    finally:
        stop.set()
        sender.join()
