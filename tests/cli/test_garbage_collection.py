"""Only short commands may put off garbage collection."""

import subprocess
import sys

import pytest

KEEPS_THE_DEFAULT = """
import gc, serfmp.__main__
from serfmp.cli.main import main
default = gc.get_threshold()
main()
assert gc.isenabled() and gc.get_threshold() == default
"""


@pytest.mark.integration
@pytest.mark.parametrize("command", ["render", "containers", "members -watch", "members --watch=true", "value watch"])
def test_commands_that_reconnect_collect_garbage_as_often_as_any_program(command):
    subprocess.run([sys.executable, "-c", KEEPS_THE_DEFAULT, *command.split(), "-h"], timeout=60, check=True)
