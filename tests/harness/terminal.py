"""Runs the commands of a page from top to bottom, as a reader does.

Every command must succeed, unless the page shows its output. Such a command runs again until it prints that, as a
reader would try again. `…` in the output stands for any text.
"""

import re
import subprocess

import pytest

from tests.harness import NeverHeld, eventually
from tests.manual.pages import ROOT

END = "end of the commands"


class Terminal:
    """A shell with job control. `command` starts bash, and `options` are those of `Popen`."""

    def __init__(self, command, **options):
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True, **options
        )
        self.run("set -m; trap 'HAS_FAILED=$BASH_COMMAND' ERR")

    def run(self, commands):
        """Return the exit code and the output."""
        self.process.stdin.write(f'{commands}\necho "{END} $?"\n')
        self.process.stdin.flush()
        output = ""
        for line in self.process.stdout:
            before, is_end, code = line.partition(END)
            output += before
            if is_end:
                return int(code), output
        pytest.fail(f"the shell has ended after {commands}")

    def succeed(self, commands):
        """Run commands, of which none may fail."""
        code, output = self.run(f"HAS_FAILED=\n{commands}")
        failed = self.run('printf %s "$HAS_FAILED"')[1]
        assert (code, failed) == (0, ""), f"{commands}\n{output}"

    def expect(self, commands, expected):
        # A page cannot show whether the last line has a line end.
        pattern = ".*".join(map(re.escape, expected.removesuffix("\n").split("…"))) + "\n?"
        try:
            eventually(lambda: re.fullmatch(pattern, self.run(commands)[1], re.DOTALL), 60, commands)
        except NeverHeld:
            pytest.fail(f"{commands}\nprints:\n{self.run(commands)[1]}\ninstead of:\n{expected}")

    def walk(self, page, start="#", end="\0"):
        """Run the blocks `sh` and `console` of a page that are between the texts `start` and `end`."""
        self.follow((ROOT / page).read_text().partition(start)[2].partition(end)[0])

    def follow(self, text):
        """Run the blocks `sh` and `console` of a text."""
        blocks = re.findall(r"^```(sh|console)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
        assert blocks
        for kind, block in blocks:
            prompted = re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", block, re.MULTILINE)
            for commands, expected in [(block, "")] if kind == "sh" else prompted:
                if expected:
                    self.expect(commands, expected)
                else:
                    self.succeed(commands)

    def close(self):
        self.process.kill()
        self.process.stdin.close()
        self.process.stdout.close()
        self.process.wait()
