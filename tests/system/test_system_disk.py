"""Which programs start without a shell."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from serfmp.system.linux.system_disk import SystemDisk
from tests.harness.agents import ROOT

pytestmark = pytest.mark.linux


@pytest.mark.parametrize(
    ("program", "path", "found"),
    [
        (b"/bin/sh", b"", b"/bin/sh"),
        (b"sh", b"/missing:/usr/../bin", b"/usr/../bin/sh"),
        (b"sh", b"/proc:/bin", None),
        (b"sh", b":/bin", None),
        (b"/proc/../bin/sh", b"", None),
        (b"/etc/passwd", b"", None),
        (b"/usr", b"", None),
    ],
)
def test_a_program_is_found_unless_the_search_enters_another_mount(program, path, found) -> None:
    with closing(SystemDisk()) as disk:
        assert disk.find(program, path) == found


def test_a_loop_of_links_is_no_program(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with closing(SystemDisk()) as disk:
        assert disk.find(os.fsencode(tmp_path / "loop"), b"") is None


WITHOUT_SHELL = """
import os, subprocess
from serfmp.system.linux.system_disk import SystemDisk
from serfmp.system.scripts import Spawner

disk = SystemDisk()
assert disk.find(b"/bin/echo", b"")
subprocess.run("mount -t tmpfs tmpfs /run && cp /bin/echo /run && mount --bind /run /bin", shell=True, check=True)
assert not disk.find(b"/bin/echo", b"") and not os.path.exists("/bin/sh")
for command in (["echo", "list"], "/bin/echo line", "echo $shell"):
    try:
        Spawner().spawn(command, {b"PATH": b"/bin"}, (0, 1, 2)).wait()
    except FileNotFoundError as error:
        print(error.filename)
"""


@pytest.mark.integration
@pytest.mark.root
def test_a_program_on_a_new_mount_starts_on_a_host_without_a_shell() -> None:
    command = ["unshare", "--mount", sys.executable, "-c", WITHOUT_SHELL]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.split() == ["list", "line", "/bin/sh"], done.stderr
