"""The guides to handlers and monitors work from a checkout, for a user who cannot write outside a home directory."""

import os
import tempfile

import pytest

from tests.harness.network import isolating_command
from tests.harness.programs import has_root
from tests.harness.terminal import Terminal
from tests.manual.pages import CHECKOUT_GUIDES, ROOT

pytestmark = [pytest.mark.integration, pytest.mark.linux]

NOBODY = 65534

AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),  # for a checkout in a private directory
)


@pytest.mark.parametrize("name", CHECKOUT_GUIDES)
def test_a_guide_works_without_root(name):
    # The first process keeps its user, because a change would clear the signal that ends it with the test.
    command = [*isolating_command(), "sh", "-c", 'ip link set lo up && "$@" bash; exit', "sh"]
    with tempfile.TemporaryDirectory(prefix="s") as home:
        if has_root():
            os.chown(home, NOBODY, NOBODY)
            command += AS_NOBODY
        terminal = Terminal(command, cwd=ROOT, env={"PATH": "/usr/sbin:/usr/bin:/bin", "HOME": home, "TMPDIR": home})
        try:
            terminal.walk(f"docs/guides/{name}.md", end="This section needs systemd")
        finally:
            terminal.close()
