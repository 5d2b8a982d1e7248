"""A handler's process does not keep the data of earlier calls."""

import pytest

pytestmark = pytest.mark.integration

DATA = """
    import gc, weakref
    gc.set_threshold(0)  # no collections by the number of objects
    alive = weakref.WeakSet()

    class Data:
        def __init__(self, size=0):
            self.content = b"x" * size
            alive.add(self)
"""


@pytest.mark.parametrize("end", ["raise ValueError", "sys.exit(3)", "raise asyncio.CancelledError"])
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_failed_handler_frees_its_variables_without_a_collection(start, kind, end):
    node = start(f"""{DATA}
    gc.disable()

    @user_event("fail", max_failures=10)
    {kind} fail(event):
        note(len(alive))
        data = Data()
        note(os.getpid())
        {end}
    """)
    for _ in range(2):
        assert node.run("fail", "user:fail").error
    assert node.notes() == ["0", node.notes()[1]] * 2


def test_a_process_that_grows_keeps_a_background_task_without_a_reference(start):
    node = start(f"""{DATA}
    cache = []

    async def follow():
        await asyncio.Future()

    @query("load")
    async def load(event):
        if not cache:
            asyncio.create_task(follow())
        cache.append(Data(8 << 20))
        await asyncio.sleep(0.02)
        return str(sum(task.get_coro().__name__ == "follow" for task in asyncio.all_tasks()))
    """)
    assert [node.ask("load") for _ in range(3)] == [b"1"] * 3


def test_an_immutable_exception_is_an_ordinary_failure(start):
    node = start("""
    import dataclasses

    @dataclasses.dataclass(frozen=True)
    class DeployError(Exception):
        release: str

    @user_event("fail")
    def fail(event):
        raise DeployError("v2")
    """)
    assert "DeployError" in node.run("fail", "user:fail").error
