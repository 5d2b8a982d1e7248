"""Shared memory, also where Python, the C library or the kernel lack a function."""

import mmap
import os
import subprocess
import sys
from pathlib import Path

import pytest

from serfmp.system import memory

ROOT = Path(__file__).parents[2]

USE = """
import os
from serfmp.system import memory
descriptor = memory.create("test", 1 << 20)
memory.attach(descriptor)[-3:] = b"end"
assert memory.attach(descriptor)[-3:] == b"end" and not os.get_inheritable(descriptor)
assert os.fstat(descriptor).st_nlink == 0
print(os.readlink(f"/proc/self/fd/{descriptor}"))
"""
NO_FUNCTION = "import os; vars(os).pop('memfd_create', None)\n"


def test_memory_begins_as_zeros_and_outlives_its_mappings() -> None:
    size = memory.allowed_size(192 * 1024 * 1024 + 4096)
    descriptor, other = memory.create("test", size), memory.create("test", 1)
    with memory.attach(descriptor) as mapping:
        assert size <= len(mapping) < size + mmap.PAGESIZE
        mapping[size - 3 : size] = b"end"
        memory.release(mapping, 0, size - 3)
    with memory.attach(descriptor) as mapping, memory.attach(other) as other_mapping:
        assert mapping[size - 4 : size] == b"\0end"
        mapping[0] = 1
        assert other_mapping[0] == 0


def test_a_secret_can_be_read_twice_and_is_gone_afterwards() -> None:
    with memory.readable_path("key", b"secret\r\n") as path:
        assert [Path(path).read_bytes() for _ in range(2)] == [b"secret\r\n"] * 2
    assert not Path(path).exists()


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.parametrize(
    ("prelude", "is_memfd"),
    [
        ("", True),
        (NO_FUNCTION, True),
        (NO_FUNCTION + "import sys; sys.modules['ctypes'] = None", False),
        ("import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))", True),
    ],
    ids=["ordinary", "without-memfd-create", "without-ctypes", "soft-limit-of-file-size"],
)
def test_memory_is_shared_and_has_no_name(prelude: str, is_memfd: bool) -> None:
    command = [sys.executable, "-B", "-c", prelude + USE]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=60)
    assert done.stderr == ""
    assert done.stdout.startswith("/memfd:serfmp-test") == is_memfd


@pytest.mark.linux
def test_release_frees_the_whole_pages_of_any_range_and_keeps_their_neighbors() -> None:
    page = mmap.PAGESIZE
    descriptor = memory.create("test", 4 * page)
    with memory.attach(descriptor) as mapping:
        mapping[:] = b"x" * 4 * page
        memory.release(mapping, 100, 3 * page)
        memory.release(mapping, 1, 2)
        assert mapping[:] == b"x" * page + bytes(2 * page) + b"x" * page
    os.close(descriptor)


@pytest.mark.linux
def test_release_does_nothing_where_the_kernel_refuses() -> None:
    with mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE) as mapping:
        mapping[0] = 1
        memory.release(mapping, 0, mmap.PAGESIZE)
        assert mapping[0] == 1


@pytest.mark.linux
def test_shared_memory_is_left_out_of_core_dumps() -> None:
    descriptor = memory.create("undumped", mmap.PAGESIZE)
    name = str(Path(f"/proc/self/fd/{descriptor}").readlink())
    with memory.attach(descriptor):
        entry = Path("/proc/self/smaps").read_text().partition(name)[2]
    os.close(descriptor)
    assert "dd" in entry.partition("VmFlags:")[2].splitlines()[0].split()
