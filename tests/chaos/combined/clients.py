"""Clients that change the cluster during the faults, and check what they can check immediately."""

import contextlib
import json
import math
import threading
import time
from collections import defaultdict
from dataclasses import dataclass
from itertools import count
from random import Random

from serfmp.client import ClientError
from tests.chaos.combined.hosts import DRAIN_REASON, Host

FIRST_KEY = "k/first"
"""A key that all hosts have before the first fault."""


@dataclass
class Write:
    """An attempt to set a value, or to delete it."""

    host: str
    key: str
    value: str | None
    began: float
    version: int = 0
    holders: tuple[str, ...] = ()
    """The hosts that have confirmed that the write is on their disks."""
    error: str = ""


class Clients:
    """The methods that take a generator of random numbers run in threads, until `must_stop` is set."""

    def __init__(self, hosts: list[Host], violations: list[str]) -> None:
        self._hosts, self._violations = hosts, violations
        self.must_stop = threading.Event()
        self.writes: list[Write] = []
        self.changed_settings = 0
        self.rollouts: dict[str, dict[str, str]] = {}
        """The reported state of each host, by the payload of the rollout."""
        self._possible: defaultdict[tuple[Host, str], set[object]] = defaultdict(set)
        """The values that each setting of each host may have."""
        self._set_at: dict[tuple[Host, str], float] = {}
        for host in hosts:  # so that even the first fault has something to lose
            for name, new in {"drain": False, "maintenance": True, "tag": "first", "job": 1}.items():
                self._set(host, name, new)

    def write_values(self, host: Host, rng: Random) -> None:
        """Write a moving window of keys, so that later writes do not hide the loss of an earlier one."""
        started = time.monotonic()
        while not self.must_stop.wait(rng.uniform(0.2, 1.5)):
            key = f"k/{int(time.monotonic() - started) + rng.randrange(6)}"
            value = (
                None if rng.random() < 0.3 else f"{host.name}-{rng.getrandbits(32)}" + "." * rng.choice([0, 0, 2000])
            )
            write = Write(host.name, key, value, time.monotonic())
            self.writes.append(write)
            try:
                self._write(host, write, wait_s=rng.choice([0, 0, 2]))
            except ClientError as error:
                write.error = str(error)

    def _write(self, host: Host, write: Write, wait_s: float) -> None:
        client, starts, seen = host.client, len(host.agents), None
        with contextlib.suppress(ClientError):
            is_denied = FIRST_KEY not in host.mirror or client.get_value(FIRST_KEY) is None
            # Two hosts without values that find only each other consider themselves a new cluster.
            if is_denied and sum(one.forgot_at > -math.inf for one in self._hosts) < 2:
                self._violations.append(f"denial: {host.name} reports a key as missing that all hosts had")
            seen = client.get_value(write.key)
        if write.value is None:
            done = client.delete_value(write.key, wait_s=wait_s)
        else:
            done = client.set_value(write.key, write.value.encode(), wait_s=wait_s)
        write.version, write.holders = done.version, (host.name, *(one.node for one in done.members if one.is_stored))
        if seen and done.version <= seen.version and starts == len(host.agents):
            self._violations.append(f"order: {host.name} wrote {write.key} below the version that it had read")

    def change_settings(self, host: Host, rng: Random) -> None:
        """Change local settings. An acknowledged change must stay; one that failed may or may not apply."""
        while not self.must_stop.wait(rng.uniform(0.5, 4)):
            name = rng.choice(["drain", "maintenance", "tag", "job"])
            choices = {"tag": str(rng.getrandbits(16)), "job": rng.choice([0, rng.randint(1, 9999)])}
            new = choices.get(name, rng.random() < 0.5)
            with contextlib.suppress(ClientError):
                self.check_settings(host)
                self._set(host, name, new)

    def _set(self, host: Host, name: str, new: object) -> None:
        began = time.monotonic()
        self._possible[host, name].add(new)
        _change(host, name, new)
        self._possible[host, name], self._set_at[host, name] = {new}, began
        self.changed_settings += 1

    def check_settings(self, host: Host) -> None:
        for name, found in host.read_settings().items():
            possible = self._possible[host, name]
            if found not in possible and self._set_at[host, name] > host.forgot_at:
                self._violations.append(f"setting: {name} of {host.name} is {found}, not in {possible}")
            possible.add(found)

    def roll_out(self, rng: Random) -> None:
        """Deploy one release after another through random hosts."""
        for number in count(1):
            if self.must_stop.wait(rng.uniform(1, 5)):
                return
            host = rng.choice(self._hosts)
            choices = [["-keep=false", "-drain=0s"], ["-keep", "-drain=0s"], ["-keep", "-drain=100ms"]]
            flags = [f"-parallel={rng.randint(1, 3)}", *rng.choice(choices)]
            if self.deploy(host, f"v{number}", "-gate=5s", "-timeout=10s", *flags):
                abort_rollouts(host)

    def deploy(self, host: Host, payload: str, *flags: str) -> int:
        """Run a rollout, record what it reports, and return its exit code."""
        code, output = host.run("rollout", "deploy", payload, "-service=web", "-format=json", *flags)
        self.rollouts[payload] = {row["node"]: row["state"] for row in json.loads(output or "{}").get("nodes", ())}
        return code


def abort_rollouts(host: Host) -> None:
    """Abort the unfinished rollouts that a host can find, because they block the next one."""
    _, output = host.run("rollout", "-list", "-format=json")
    for rollout in json.loads(output or "{}").get("rollouts", ()):
        if rollout["status"] not in {"ok", "ended"}:
            host.run("rollout", "-abort", rollout["id"])


def _change(host: Host, name: str, new: object) -> None:
    client, job = host.client, f"job-{host.name}"
    match name, bool(new):
        case "drain", True:
            client.drain(DRAIN_REASON)
        case "drain", False:
            client.undrain()
        case "maintenance", True:
            client.begin_maintenance(host.held.id, "chaos")
        case "maintenance", False:
            client.end_maintenance(host.held.id)
        case "job", True:  # too large for a tag, so that peers fetch a record
            client.register_service(
                {"name": "job", "id": job, "port": new, "meta": {"a": Random(new).randbytes(200).hex()}}
            )
        case "job", False:
            client.deregister_service(job)
        case _:
            client.tags({"t": new})
