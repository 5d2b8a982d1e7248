"""Fixtures and marks for all tests."""

import gc
import os
import shlex
import signal
from collections.abc import Callable, Collection, Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from serfmp.system import BACK_END
from tests.harness import Launcher, LoopbackAllocator, NeverHeld, Sniffer, can_sniff
from tests.harness.programs import OPTIONAL, has_root, require
from tests.harness.tiers import ProcessGuard, give_marks
from tests.harness.waiting import PATIENCE

# No deadline per example: the machines that run this are shared, and time is not what these tests are about.
settings.register_profile("serfmp", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("random", settings.get_profile("serfmp"), derandomize=False)
settings.register_profile("quick", settings.get_profile("serfmp"), max_examples=10)
settings.load_profile("serfmp")

# Many images set this. It would hide output that stays in a buffer on the hosts of users.
os.environ.pop("PYTHONUNBUFFERED", None)
# In a pod, the agent accepts directories that the tests expect it to reject.
os.environ.pop("KUBERNETES_SERVICE_HOST", None)

# Removed, so that workers and the runs that tests start do not write to it.
FAILED_TESTS = os.environ.pop("SERFMP_FAILED_TESTS", None)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Write the failed tests to the file of scripts/steps.sh, which makes a command of them."""
    if FAILED_TESTS:
        reports = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
        names = sorted({report.nodeid for report in reports})
        Path(FAILED_TESTS).write_text("".join(f"{shlex.quote(name)}\n" for name in names))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the collected tests, which it would search again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before -m selects by marks
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Sort the tests into tiers. Those of the manual take minutes, so they start first and do not end last."""
    give_marks(items)
    items.sort(key=lambda item: item.path.parent != Path(__file__).parent)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that need root for other users, and those of the Linux back end on the others."""
    if item.get_closest_marker("linux") is not None and BACK_END != "linux":
        pytest.skip("only the Linux back end guarantees this")
    if item.get_closest_marker("root") is not None and not has_root():
        pytest.skip("needs root")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Skip a test that tries to start a missing optional program. Shorten later waits after a missed deadline."""
    try:
        return (yield)
    except FileNotFoundError as error:
        if error.filename in OPTIONAL:
            require(error.filename)
        raise
    except NeverHeld:
        PATIENCE.is_used_up = True
        raise


@pytest.fixture(scope="session", autouse=True)
def children_get_all_signals() -> None:
    """Keep children from inheriting the ignored signals of `nohup` or `&`. A handler does not outlast `exec`."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.fixture(scope="session")
def process_guard() -> ProcessGuard:
    return ProcessGuard()


@pytest.fixture(autouse=True)
def no_process_in_the_quick_tier(request: pytest.FixtureRequest, process_guard: ProcessGuard) -> Iterator[None]:
    """Fail a test of the quick tier that starts a process. The other back ends need processes where Linux does not."""
    process_guard.is_armed = BACK_END == "linux" and request.node.get_closest_marker("quick") is not None
    yield
    process_guard.is_armed = False


@pytest.fixture
def loopback() -> Iterator[LoopbackAllocator]:
    """Provide loopback addresses and ports that no other test uses."""
    with LoopbackAllocator() as allocator:
        yield allocator


@pytest.fixture
def launch(tmp_path: Path, loopback: LoopbackAllocator) -> Iterator[Launcher]:
    """Provide a launcher, which stops its agents after the test."""
    with Launcher(tmp_path / "agents", loopback) as launcher:
        yield launcher


@pytest.fixture
def sniff() -> Iterator[Callable[[Collection[int]], Sniffer]]:
    """Provide a function that captures UDP ports on the loopback device until the end of the test."""
    if not can_sniff():
        pytest.skip("capturing packets needs Linux and CAP_NET_RAW")
    started: list[Sniffer] = []

    def start(ports: Collection[int]) -> Sniffer:
        started.append(Sniffer(ports))
        return started[-1]

    yield start
    for sniffer in started:
        sniffer.close()
