"""The unit under a real systemd, which runs in namespaces of its own."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.harness import eventually
from tests.harness.agents import ROOT
from tests.test_documentation import list_blocks

DEADLINE_S = 60.0
ADDRESS = "127.0.0.1:7373"

pytestmark = [
    pytest.mark.root,
    # A host that systemd runs has its control groups: a second systemd must not touch them.
    pytest.mark.skipif(Path("/run/systemd/system").exists(), reason="systemd runs this host"),
    pytest.mark.skipif(shutil.which("systemctl") is None, reason="systemd is not installed"),
]

Run = Callable[..., subprocess.CompletedProcess[str]]


@contextmanager
def booted(directory: Path, override: str = "", **more: object) -> Iterator[Run]:
    """Boot systemd with the service; give a function that runs a command there."""
    settings = directory / "settings.json"
    handlers = [
        "user:write=echo done > /etc/haproxy/written; echo done > $STATE_DIRECTORY/written",
        "user:node=node -p '6 * 7' > $STATE_DIRECTORY/node",
        "user:java=java --version > $STATE_DIRECTORY/java",
    ]
    settings.write_text(json.dumps({"node_name": "n", "bind": "127.0.0.1", "event_handlers": handlers, **more}))
    boot = [str(Path(__file__).with_name("boot_systemd.sh")), str(ROOT), sys.base_prefix, str(settings), override]
    namespaces = ["unshare", "--mount", "--pid", "--fork", "--uts", "--ipc", "--net", "--kill-child"]
    with (directory / "console.log").open("w") as console:
        process = subprocess.Popen([*namespaces, "bash", *boot], stdout=console, stderr=console, process_group=0)

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        first = psutil.Process(process.pid).children()[0].pid
        enter = ["nsenter", "--target", str(first), "--all", "--wd=/"]
        return subprocess.run([*enter, *command], capture_output=True, text=True, check=False, timeout=DEADLINE_S)

    def is_active() -> bool:
        if process.poll() is not None:
            pytest.skip(f"systemd cannot run here: {(directory / 'console.log').read_text()}")
        return run("systemctl", "is-active", "serfmp").stdout == "active\n"

    try:
        try:
            eventually(is_active, DEADLINE_S, "the service is active", ignoring=(IndexError,))
        except AssertionError as error:
            error.add_note(run("journalctl", "--no-pager", "--unit=serfmp").stdout[-4000:])
            raise
        yield run
    finally:
        process.kill()
        process.wait()


@pytest.mark.timeout(180)
def test_the_service_starts_reloads_and_leaves_gracefully_without_rights(tmp_path: Path) -> None:
    with booted(tmp_path) as run:
        assert run("/mnt/scripts/serfmp", "members").stdout.split()[::2] == ["n", "alive"]
        run("sh", "-c", "rm -r /tmp/systemd-private-* /var/tmp/systemd-private-*")  # as programs that clean up do
        assert run("systemctl", "reload", "serfmp").returncode == 0
        assert run("/mnt/scripts/serfmp", "event", "write").returncode == 0
        eventually(lambda: run("cat", "/var/lib/serfmp/written").stdout == "done\n", DEADLINE_S, "the handler has run")
        assert run("cat", "/etc/haproxy/written").returncode != 0
        assert run("systemctl", "stop", "serfmp").returncode == 0
        shown = run("systemctl", "show", "serfmp", "--property=Result,ExecMainStatus").stdout
        assert sorted(shown.split()) == ["ExecMainStatus=0", "Result=success"]
        # journalctl can fail while the journal is being written.
        logged = "requesting graceful leave"
        eventually(lambda: logged in run("journalctl", "--unit=serfmp").stdout, DEADLINE_S, "the leave is logged")
        assert "leave" in run("cat", "/var/lib/serfmp/snapshot").stdout


@pytest.mark.timeout(180)
def test_a_restart_of_the_service_is_neither_a_leave_nor_a_failure(tmp_path: Path) -> None:
    def show(name: str) -> str:
        return run("systemctl", "show", "serfmp", f"--property={name}", "--value").stdout.strip()

    def journal() -> str:
        return run("journalctl", "--unit=serfmp").stdout

    with booted(tmp_path, leave_on_terminate=True) as run:
        assert run("systemctl", "restart", "serfmp").returncode == 0
        assert run("kill", "-TERM", show("MainPID")).returncode == 0
        eventually(lambda: (show("NRestarts"), show("ActiveState")) == ("1", "active"), DEADLINE_S, "it runs again")
        log = eventually(lambda: (text := journal()).count("Started serfmp") == 3 and text, DEADLINE_S, "it is logged")
        assert log.count("stopping for a restart") == 2
        assert [word for word in ("graceful leave", "Failed with result", "Shutdown without") if word in log] == []


@pytest.mark.timeout(180)
def test_with_the_override_for_handlers_they_may_write_configuration_files(tmp_path: Path) -> None:
    with booted(tmp_path, "handlers.conf") as run:
        assert run("/mnt/scripts/serfmp", "event", "write").returncode == 0
        eventually(lambda: run("cat", "/etc/haproxy/written").stdout == "done\n", DEADLINE_S, "the handler has run")


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("program", "output"), [("node", "42"), ("java", "Runtime Environment")])
def test_with_the_override_for_handlers_they_may_compile_code(tmp_path: Path, program: str, output: str) -> None:
    if shutil.which(program, path=os.defpath) is None:
        pytest.skip(f"{program} is not installed")
    with booted(tmp_path, "handlers.conf") as run:
        assert run("/mnt/scripts/serfmp", "event", program).returncode == 0
        eventually(lambda: output in run("cat", f"/var/lib/serfmp/{program}").stdout, DEADLINE_S, "the handler has run")


@pytest.mark.timeout(180)
@pytest.mark.parametrize("is_new", [True, False])
def test_the_service_uses_keys_and_a_token_as_documented(tmp_path: Path, is_new: bool) -> None:
    (commands,) = [block for block in list_blocks(ROOT / "docs/guides/service.md") if block.startswith("useradd")]
    secrets = json.dumps({"keyring_file": "/var/lib/serfmp/keyring.json", "rpc_auth": "token"})
    with booted(tmp_path) as run:
        assert run("systemctl", "stop", "serfmp").returncode == 0
        if is_new:
            run("rm", "-r", "/var/lib/serfmp", "/var/lib/private")
        files = f"""cd /run; echo '["bGFsYWxhbGFsYWxhbGFsYQ=="]' > keyring.json; echo '{secrets}' > secrets.json\n"""
        done = run("sh", "-ec", files + commands + "systemctl start serfmp")
        assert done.returncode == 0, done.stderr
        done = run(
            "/mnt/scripts/serfmp", "keys", "-rpc-auth=token", "-install=HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="
        )
        assert done.returncode == 0, done.stderr
        assert len(json.loads(run("cat", "/var/lib/serfmp/keyring.json").stdout)) == 2


@pytest.mark.timeout(180)
def test_the_service_is_started_again_until_a_member_answers(tmp_path: Path) -> None:
    def restarts() -> int:
        return int(run("systemctl", "show", "serfmp", "--property=NRestarts", "--value").stdout)

    with booted(tmp_path) as run:
        run("sh", "-c", """echo '{"start_join": ["127.0.0.9"]}' > /etc/serfmp/join.json""")
        assert run("systemctl", "restart", "serfmp").returncode != 0
        eventually(lambda: restarts() > 5, DEADLINE_S, "systemd has not given up after its default limit")
        run("rm", "/etc/serfmp/join.json")
        eventually(lambda: run("/mnt/scripts/serfmp", "members").returncode == 0, DEADLINE_S, "the agent runs")


@pytest.mark.timeout(180)
def test_the_renderer_runs_beside_the_agent_and_survives_a_reload_during_its_start(tmp_path: Path) -> None:
    unit = (ROOT / "packaging/systemd/serfmp-render.service").read_text()
    settings = Path(unit.split("-config=")[1].split()[0])
    with booted(tmp_path) as run:
        run("mkdir", "-p", str(settings.parent))
        run("sh", "-c", "echo '{{ members | length }}' > /run/template")
        text = '[[template]]\nsource = "/run/template"\ndestination = "/run/members"'
        assert run("sh", "-c", f"echo '{text}' > {settings}").returncode == 0
        assert run("systemctl", "restart", "serfmp").returncode == 0
        assert run("systemctl", "start", "serfmp-render").returncode == 0
        run("systemctl", "reload", "serfmp-render")
        eventually(lambda: run("cat", "/run/members").stdout == "1\n", DEADLINE_S, "the file is written")
