"""The play and the golden image of docs/guides/ansible.md, on hosts with real systemd."""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness import eventually
from tests.harness.commands import SERFMP
from tests.harness.debian import debian_package, install_from_debian
from tests.harness.hosts import hosts
from tests.harness.programs import require
from tests.manual.pages import ROOT
from tests.packaging.pages import find_block

PAGE = "guides/ansible.md"

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux, pytest.mark.timeout(900)]


def test_the_play_makes_a_cluster_once_and_a_cleaned_image_inherits_no_drain(tmp_path: Path) -> None:
    require("ansible-playbook")
    (play,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs" / PAGE).read_text(), re.DOTALL)
    (tmp_path / "serfmp.yml").write_text(play)
    shutil.copy(debian_package(), tmp_path / "serfmp.deb")

    def run(start: str) -> str:
        script = f'serfmp() {{ {shlex.join(SERFMP)} "$@"; }}\n{find_block(PAGE, start)}'
        variables = {"HOME": str(tmp_path), "LC_ALL": "C.UTF-8", "ANSIBLE_SSH_TRANSFER_METHOD": "piped"}
        variables |= {"PATH": os.defpath, "PYTHONPATH": str(ROOT), "ANSIBLE_PIPELINING": "1"}
        done = subprocess.run(
            ["sh", "-ec", script], cwd=tmp_path, env=variables, input="", capture_output=True, text=True, check=False
        )
        print(done.stdout, done.stderr)  # noqa: T201  pytest shows it after a failure
        return done.stdout

    def count(word: str, output: str) -> list[int]:
        return [int(number) for number in re.findall(rf" {word}=(\d+)", output)]

    with hosts("web1", "web2") as booted:
        inventory = ["[cluster]"]
        for host in booted:
            install_from_debian(host, "python3-apt", "python-apt-common", "distro-info-data")
            # In place of ssh, whose last argument is the command.
            shell = tmp_path / host.name
            shell.write_text(f'#!/bin/sh\nfor last; do :; done\nexec {shlex.join(host.prefix)} sh -c "$last"\n')
            shell.chmod(0o700)
            inventory.append(f"{host.name} ansible_ssh_executable={shell} ansible_user=root")
        (tmp_path / "inventory").write_text("\n".join(inventory))
        web1, web2 = booted

        run("(umask")
        assert count("failed", run("ansible-playbook")) == [0, 0]
        journal = web1.run("journalctl --all")
        assert ("serfmp init" in journal, (tmp_path / "gossip.key").read_text().strip() in journal) == (True, False)
        eventually(lambda: web1.run("serfmp members").count("svc.web=") == 2, 60, "both have the service")
        assert web1.attempt("serfmp doctor").returncode == 1  # the application is down
        output = run("ansible-playbook")
        assert count("failed", output) + count("changed", output) == [0, 0, 0, 0]

        (tmp_path / "serfmp.yml").write_text(play.replace("services = ", "unknown = "))
        assert count("failed", run("ansible-playbook")) == [1, 1]

        web2.run("serfmp drain; systemctl restart serfmp")
        eventually(lambda: "drain" in web2.attempt("serfmp services").stdout, 60, "the drain outlasts a restart")
        web2.run(find_block(PAGE, "systemctl stop serfmp") + "hostname web3; systemctl start serfmp")
        eventually(lambda: "web3" in web1.run("serfmp members"), 60, "the clone has joined")
        assert "drain" not in web2.run("serfmp services | grep web3")
