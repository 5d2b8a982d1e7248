"""Keys and tokens in process lists."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from serfmp.cli.title import hide_secrets


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("agent -encrypt=a= -node=b", "agent -encrypt=(secret) -node=b"),
        ("agent --encrypt a= -node b", "agent --encrypt (secret) -node b"),
        ("keys -install a -rpc-auth -use=b", "keys -install (secret) -rpc-auth (secret)"),
        ("event use encrypt=a -encrypt", "event use encrypt=a -encrypt"),
    ],
)
def test_the_values_of_secret_flags_are_hidden(typed: str, shown: str) -> None:
    assert hide_secrets(typed.split()) == shown.split()


@pytest.mark.integration
def test_a_command_hides_its_token_before_it_connects() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        words = ["monitor", f"-rpc-addr=127.0.0.1:{server.getsockname()[1]}", "-rpc-auth"]
        with subprocess.Popen([sys.executable, "-m", "serfmp", *words, "two words"]) as command:
            try:
                with server.accept()[0]:
                    title = Path(f"/proc/{command.pid}/cmdline").read_text()
            finally:
                command.kill()
    assert title.rstrip("\0") == " ".join(["serfmp", *words, "(secret)"])
