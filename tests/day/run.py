"""Chooses the operations of a seed, runs a day, and reports a failure with all that is needed to understand it."""

import itertools
import json
import math
import os
import random
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.day.balancers import PORTS, start_balancers
from tests.day.hosts import DEADLINE_S, Host
from tests.day.judge import Day
from tests.day.operations import OPERATIONS
from tests.day.world import PROGRAMS, World
from tests.harness.agents import ROOT
from tests.harness.debian import find_previous_release
from tests.harness.discovery import conda_program
from tests.harness.podman import install_podman
from tests.harness.programs import has_root
from tests.harness.visitors import sending

OPERATIONS_A_DAY = 7
LOG_LINES = 40
"""Maximum lines of each log in a report."""


class UnavailableError(Exception):
    """The machine or the checkout cannot run a day."""


def plan(seed: int) -> list[str]:
    """Return the operations of a seed. Seeds are dealt from shuffled decks in turn, so all operations occur equally."""
    names = []
    for position in range(seed * OPERATIONS_A_DAY, (seed + 1) * OPERATIONS_A_DAY):
        deck, card = divmod(position, len(OPERATIONS))
        names.append(random.Random(deck).sample(sorted(OPERATIONS), len(OPERATIONS))[card])
    return names


def run_day(seed: int, names: Sequence[str], show: Callable[[str], None] = print) -> None:
    """Run operations until one fails, `upgrade` first. The seed chooses the hosts. An exception carries the report."""
    traefik = _require_programs()
    if "containers" in names:
        _require_podman()
    names = sorted(names, key=lambda name: name != "upgrade")
    with ExitStack() as stack:
        world = stack.enter_context(World.open(_unpack_last_release(stack) if "upgrade" in names else ROOT))
        world.balancer.watch_web()
        for host in world.hosts:
            host.start_agent()
        start_balancers(world.balancer, traefik)
        day = Day(world, stack.enter_context(sending(world.balancer.address, PORTS)), seed)
        began = time.monotonic()
        try:
            # The client has begun already, and the balancers may not know their servers yet.
            with day.requests_may_fail(then_s=0, since=-math.inf):
                day.settle(within_s=DEADLINE_S)
            for name in names:
                began = time.monotonic()
                day.note(f"== {name}")
                OPERATIONS[name](day)
                day.conclude()
                show(f"{name}: ok, {time.monotonic() - began:.0f} s")
        except Exception as error:
            day.note(f"!! {error}")
            error.add_note("\n".join(_report(day, began)))
            error.add_note(f"\nTo repeat it: .venv/bin/python -m tests.day --seed {seed} {' '.join(names)}")
            raise


def _require_programs() -> str:
    """Return the path of Traefik, if all that a day needs is there."""
    if not has_root():
        raise UnavailableError("needs root")
    if missing := [program for program in (*PROGRAMS, "haproxy") if shutil.which(program) is None]:
        raise UnavailableError(f"NOT INSTALLED: {', '.join(missing)}")
    if traefik := conda_program("traefik") or shutil.which("traefik"):
        return traefik
    raise UnavailableError("NOT INSTALLED: traefik, or micromamba to install it")


def _require_podman() -> None:
    try:
        install_podman()
    except pytest.skip.Exception as reason:
        raise UnavailableError(str(reason)) from None


def _unpack_last_release(stack: ExitStack) -> Path:
    commit = find_previous_release()
    command = ["git", "-C", str(ROOT), "archive", commit, "serfmp", "packaging"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        raise UnavailableError(f"an upgrade needs git and a clone with the commit {commit}") from error
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="release"))
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return Path(directory)


def _clock(moment: float) -> str:
    """Return a time of the monotonic clock in the form of the agents' logs."""
    return f"{datetime.fromtimestamp(time.time() - time.monotonic() + moment, UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3]


def _report(day: Day, since: float) -> Iterator[str]:
    """Yield the logs since the last operation began, and then the steps of the day with the failed requests."""
    for host in day.world.hosts:
        yield f"\nThe agent of {host.name} ({host.address}):"
        lines = list(_read_log(host, _clock(since)))
        if len(lines) > LOG_LINES:
            lines[LOG_LINES // 2 : -LOG_LINES // 2] = [f"… {len(lines) - LOG_LINES} lines"]
        yield from (f"  {line}" for line in lines)
    for name in ("haproxy", "traefik"):
        yield f"\nThe last lines of {name}:"
        lines = (day.world.balancer.directory / f"{name}.log").read_text(errors="replace").splitlines()
        yield from (f"  {line}" for line in lines[-LOG_LINES // 4 :])
    notes = list(day.notes)
    failed = sorted(day.list_failed_requests(), key=lambda request: (request.balancer, request.error))
    for (balancer, error), group in itertools.groupby(failed, lambda request: (request.balancer, request.error)):
        times = [request.began for request in group]
        notes.append((times[0], f"!! {len(times)} requests to {balancer} in {times[-1] - times[0]:.1f} s: {error}"))
    yield f"\nThe day (UTC), with a load of {os.getloadavg()[0]:.1f} at its end:"
    yield from (f"  {_clock(moment)[11:]} {text}" for moment, text in sorted(notes))


def _read_log(host: Host, since: str) -> Iterator[str]:
    """Yield the lines of an agent since a time. A line that is no JSON has the time of the line before it."""
    stamp = ""
    for line in (host.directory / "agent.log").read_text(errors="replace").splitlines():
        try:
            record = json.loads(line)
            stamp, text = record["time"], f"{record['level']} {record['message']}"
        except (ValueError, KeyError, TypeError):
            text = line
        if stamp >= since and "Accepted client" not in text:
            yield f"{stamp[11:23]} {text}"
