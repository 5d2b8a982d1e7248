"""`testing` runs hooks and the event loop as a host does."""

import asyncio
import importlib
import sys

import pytest

from serfmp.handlers import around_call, host_start, testing
from tests.harness import eventually

MODULE = """
import asyncio, sqlite3
from asyncio import sleep
from serfmp.handlers import *

notes, tasks, connection, go = [], [], sqlite3.connect(":memory:"), []

@host_start
async def started():
    notes.append("start")

@host_end
def ended():
    notes.append("end")
    connection.close()

@around_call
def around(event):
    notes.append(event.name)
    yield

async def step(name):
    try:
        while not go:
            await sleep(0.001)
        notes.append(f"done {name}")
    except asyncio.CancelledError:
        notes.append(f"cancelled {name}")

@query
async def work(event):
    if event.name == "sqlite":
        connection.execute("SELECT 1")
    tasks.append(asyncio.create_task(step(event.name)))
    await sleep(0)
    assert event.name != "fail"
    return str(id(asyncio.get_running_loop()))

@query
def blocking(event):
    connection.execute("SELECT 1")
    return asyncio.run(sleep(0, "slept"))
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    modules = []

    def run(name):
        (tmp_path / f"{name}.py").write_text(MODULE)
        importlib.invalidate_caches()
        modules.append(importlib.import_module(name))
        return modules[-1]

    yield run
    testing.end_host()
    for module in modules:
        module.connection.close()
        del sys.modules[module.__name__]


def test_calls_share_a_loop_that_runs_between_them(load):
    ops, other = load("hooked_ops"), load("hooked_other")
    loop = testing.call(ops.work, testing.query("sqlite"))
    with pytest.raises(AssertionError):
        testing.call(ops.work, testing.query("fail"))
    ops.go.append(True)
    eventually(lambda: "done sqlite" in ops.notes, 60, "the task goes on without a call")
    ops.go.clear()
    assert testing.call(ops.work, testing.query("last")) == loop
    testing.end_host()
    assert ops.notes == ["start", "sqlite", "fail", "cancelled fail", "done sqlite", "last", "end", "cancelled last"]
    assert other.notes == []


def test_an_async_test_can_call_handlers(load):
    ops = load("hooked_ops")

    async def run():
        assert await testing.call_async(ops.work, testing.query("a")) == b"%d" % id(asyncio.get_running_loop())
        with pytest.raises(AssertionError):
            await testing.call_async(ops.work, testing.query("fail"))
        assert await testing.call_async(ops.blocking, testing.query("b")) == b"slept"
        assert testing.call(ops.work, testing.query("sqlite"))
        await testing.end_host_async()
        assert ops.notes == ["start", "a", "fail", "cancelled fail", "b", "start", "sqlite", "end"]
        assert testing.call(ops.work, testing.query("c"))

    asyncio.run(run())


def test_a_hook_of_the_wrong_shape_is_refused():
    def generator():
        yield

    for decorator, function, error in (
        (around_call, print, "must yield"),
        (around_call, generator, "takes one argument"),
        (host_start, generator, "must not use yield"),
        (host_start, lambda _event: None, "takes no argument"),
    ):
        with pytest.raises(TypeError, match=error):
            decorator(function)
