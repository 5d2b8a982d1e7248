"""A program for the machine, which writes or reads a number in some kinds of state that an agent stores.

`write FIRST KIND...` counts upward in a thread for each kind, and prints `KIND NUMBER` whenever the agent has
acknowledged a change. `set NUMBER KIND...` writes once. `read KIND...` prints the numbers that the agent has, as JSON.
"""

import base64
import json
import os
import sys
from pathlib import Path
from threading import Thread

from serfmp.client import Client

MAX_CHANGES = 200


def make_value(number):
    """Return a value that fills several blocks of the disk."""
    return b"%05d" % number * 4000


def write(client, kind, number):
    match kind:
        case "value":
            client.set_value("power", make_value(number))
        case "tag":
            client.tags({"power": str(number)})
        case "drain":
            client.drain(str(number))
        case "registration":
            # A reboot removes an instance without a check.
            client.register_service({"name": "power", "port": number, "check": {"ttl": "1h"}})
        case "key":
            client.install_key(base64.b64encode(b"%032d" % number).decode())


def read(client, kind):
    match kind:
        case "value":
            value = client.get_value("power").value
            assert value == make_value(int(value[:5])), value
            return int(value[:5])
        case "tag":
            return next(int(member.tags["power"]) for member in client.members() if member.name == "web1")
        case "drain":
            return int(client.service_report().drains[0].reason)
        case "registration":
            return client.registrations()[0].port
        case "key":
            keys = map(base64.b64decode, json.loads(Path("/var/lib/serfmp/keyring.json").read_text()))
            return max(int(key) for key in keys if key.isdigit())
    raise ValueError(kind)


def keep_writing(client, kind, first):
    for number in range(first, first + MAX_CHANGES):
        Path(f"unsaved-{kind}-{number}").write_text("without fsync")
        write(client, kind, number)
        os.write(1, f"{kind} {number}\n".encode())


def main(client, action, *arguments):
    if action == "read":
        json.dump({kind: read(client, kind) for kind in arguments}, sys.stdout)
        return
    first, *kinds = arguments
    if action == "set":
        for kind in kinds:
            write(client, kind, int(first))
        return
    threads = [Thread(target=keep_writing, args=(client, kind, int(first))) for kind in kinds]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    with Client("unix:///run/serfmp/control") as connected:
        main(connected, *sys.argv[1:])
