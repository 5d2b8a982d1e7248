"""Seeded histories in which old copies of the key-value store return. Each function returns the faults that it saw."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from serfmp.model.owned_tags import LocalService
from serfmp.model.requests import HealthRequest, JoinRequest, SetValueRequest
from serfmp.model.stale_view import STORE_STALENESS_TABLE
from serfmp.model.values import VALUES_TABLE
from serfmp.values.detector.writes import VALUES_FILE
from serfmp.wire.address import to_text
from tests.simulator.cluster import Cluster, nth_address
from tests.simulator.network import Conditions
from tests.simulator.value_histories import EPOCH

NAMED = 4
"""The `TOMBSTONES_LIMIT` that `DiskHistory` needs, so that deletes are soon compacted."""


def find_live(host):
    return {key: entry for key, entry in host.core.table(VALUES_TABLE).items() if entry.value is not None}


def write(cluster, host, key, value):
    """Return the version, or None if the write fails."""
    number = cluster.request(host, SetValueRequest(key, value))
    cluster.run_until(lambda: number in host.answers, 12)
    return host.answers.pop(number).value


class DiskHistory(Cluster):
    """Hosts with wrong clocks are cut off, lose their disks, and are restored or cloned from old disks.

    Every disk returns in the end, so each key must then show its highest acknowledged write. Meanwhile, no running
    host may drop a value that no delete has replaced.
    """

    def __init__(self, seed):
        self._rng = Random(seed)
        super().__init__(seed, conditions=Conditions(loss=self._rng.choice((0, 0.1))), orchestration=True)
        self._members = self.add_joined(3)
        for host in self._members:
            host.clock_offset = EPOCH + self._rng.choice((0, 0, 0, -3600, 3600))
        self._written = {}
        self._disks = []

    def play(self):
        actions = {
            lambda host: self._put(host, self._rng.randbytes(self._rng.choice((8, 3000)))): 5,
            lambda host: self._put(host, None): 3,
            self._churn: 3,
            lambda host: self.network.partition({host.name}, self.hosts.keys() - {host.name}): 3,
            self._heal: 1,
            lambda host: self._disks.append(dict(host.files)): 2,
            lambda host: self._replace_disk(host, self._rng.choice(self._disks or [{}])): 2,
            lambda host: self._replace_disk(host, {}): 1,
            self.kill: 1,
            lambda host: setattr(host, "disk_fails_until", self.now + 1): 0.5,
        }
        self.run(2)
        faults = set()
        for action in self._rng.choices(list(actions), list(actions.values()), k=22):
            before = {host: (host.life, find_live(host)) for host in self._members}
            action(self._rng.choice(self._members))
            self.run(self._rng.choice((0.03, 0.3, 1.5)))
            for host, (life, had) in before.items():
                gone = had.keys() - find_live(host).keys() if life == host.life else ()
                faults.update(f"{host.name} dropped {key}" for key in gone if not self._is_deleted(had[key]))
        return faults | self._return_all_disks()

    def _is_deleted(self, entry):
        return any(value is None and version >= entry.version for version, value in self._written[entry.key])

    def _put(self, host, value, key=""):
        key = key or self._rng.choice("klmn")
        if version := write(self, host, key, value):
            self._written.setdefault(key, []).append((version, value))

    def _churn(self, host):
        for _ in range(NAMED + 1):
            self._put(host, None, f"job{len(self._written)}")

    def _heal(self, host):
        self.network.heal()
        self.join(host, *(other for other in self._members if other is not host))

    def _replace_disk(self, host, files):
        self._disks.append(dict(host.files))
        self.crash(host)
        host.files = dict(files)
        self.replace_agent(host)
        self.join(host, *(other for other in self._members if other is not host))

    def _return_all_disks(self):
        self.network.heal()
        self.network.conditions = Conditions()
        self.run(6)
        clone = self.add("clone")
        clone.clock_offset = EPOCH
        for files in [{}, *self._disks]:
            self._replace_disk(clone, files)
            for host in self._members:
                self.join(host, self._members[0])
            self.run(0.5)
            if not self.run_until(lambda: len({host.core.stats()["values_digest"] for host in self.running}) == 1, 90):
                return {"the stores differ"}
        final = {key: entry.value for key, entry in find_live(clone).items()}
        faults = set()
        for key, writes in self._written.items():
            highest = max(version for version, _ in writes)
            if final.get(key) not in {value for version, value in writes if version == highest}:
                faults.add(f"{key} has returned" if key in final else f"{key} is destroyed")
        return faults


def return_together(seed):
    """Hosts return together, or start from one image, beside running hosts that may be slow.

    The first read on each must see the write that was made while it was off, and must not stall.
    """
    rng = Random(seed)
    count, stall, is_image, has_check = rng.choice((2, 3, 8)), rng.choice((0, 0, 0.5, 1.5)), *rng.choices((0, 1), k=2)
    seeds = tuple(to_text(nth_address(number)) for number in (0, 1, count))
    conditions = Conditions(longest=rng.choice((0.002, 0.05)))
    cluster = Cluster(seed, conditions=conditions, orchestration=True, has_state_dir=True, seeds=seeds)
    hosts = [cluster.add(f"n{number}") for number in range(count + rng.choice((1, 3)))]
    away, stayed = hosts[:count], hosts[count:]
    for host in hosts:
        cluster.request(host, JoinRequest(seeds, replay=False))
    cluster.run(3)
    write(cluster, stayed[0], "k", b"old")
    cluster.run(2)
    for host in away:
        cluster.leave(host)
    cluster.run(3)
    for host in away:
        cluster.crash(host)
    write(cluster, stayed[0], "k", b"new" * rng.choice((1, 1000)))
    cluster.run(3)
    for host in stayed if stall else ():
        host.pause(stall)
    for host in away:
        if is_image:
            host.files = {VALUES_FILE: away[0].files[VALUES_FILE]}
        if has_check:
            host.configure(replace(host.config, services=(LocalService("web", 80, is_checked=True),)))
        cluster.replace_agent(host)
        cluster.request(host, JoinRequest(seeds, replay=False))

    faults, deadline = set(), cluster.now + stall + 3
    while away and cluster.now < deadline:
        cluster.run(0.05)  # as the RPC server polls
        for host in [one for one in away if _may_read(one)]:
            away.remove(host)
            if find_live(host)["k"].value == b"old":
                faults.add(f"{host.name} read the old value")
            if has_check:  # the read was the check's own
                cluster.request(host, HealthRequest(("web",), (), 30.0))
    return faults | {f"the read on {host.name} stalled" for host in away}


def _may_read(host):
    return not host.core.table(STORE_STALENESS_TABLE)[""].forbids(is_empty=False, is_list=False)
