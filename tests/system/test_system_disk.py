"""Which programs start without a shell."""

import os
import shutil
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


def test_only_an_absolute_path_on_the_system_disk_counts_as_the_working_directory(monkeypatch) -> None:
    monkeypatch.chdir("/usr")
    paths = [b"/usr", b"/usr/bin/..", b"/proc/self/cwd", b"/", b".", b""]
    with closing(SystemDisk()) as disk:
        assert list(filter(disk.is_working_directory, paths)) == [b"/usr", b"/usr/bin/.."]


FIRST_AND_REPEATED = """
import os, subprocess, sys
from serfmp.system.scripts import Spawner

subprocess.run(["mount", "--bind", sys.argv[1], "/bin/sh"], check=True)
os.mkdir(real := sys.argv[2] + "/real")
os.symlink(real, link := sys.argv[2] + "/link")
os.chdir(real)
spawner, usual = Spawner(), {"PATH": "/usr/bin:/bin", "PWD": real}

def read_environment(variables, **options):
    reader, writer = os.pipe()
    environment = {os.fsencode(name): os.fsencode(value) for name, value in variables.items()}
    group = spawner.spawn("env -0", environment, (0, writer, 2), **options)
    os.close(writer)
    with open(reader, "rb") as output:
        found = set(output.read().split(bytes(1)))
    group.wait()
    assert b"PATH=/usr/bin:/bin" in found
    return found

names = '''
    _ SHLVL OLDPWD IFS OPTIND OPTARG OPTERR PPID PS1 PS2 PS3 PS4 LINENO RANDOM SRANDOM SECONDS EPOCHSECONDS HISTCMD
    COMP_WORDBREAKS POSIXLY_CORRECT BASH BASH_VERSION BASHPID UID HOSTNAME SHELL log.level 2FA
'''
cases = [usual, {"PATH": usual["PATH"]}, usual | {"SHELLOPTS": "hashall"}]
cases += [usual | {name: "7"} for name in names.split()] + [usual | {"PWD": pwd} for pwd in (link, "/", ".", "")]
for variables, directory in [(usual, link), *((one, "") for one in cases)]:
    first, repeated = (read_environment(variables, directory=directory, is_cached=one) for one in (False, True))
    if first != repeated:
        print(variables, directory, first ^ repeated)
"""


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize("shell", ["dash", "bash", "busybox"])
def test_a_first_and_a_repeated_run_get_the_same_environment(shell: str, tmp_path: Path) -> None:
    program = shutil.which(shell) or pytest.skip(f"{shell} is not installed")
    command = ["unshare", "--mount", sys.executable, "-c", FIRST_AND_REPEATED, program, str(tmp_path.resolve())]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout == ""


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
