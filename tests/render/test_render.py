"""`serfmp render` beside running agents."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest

from serfmp.client import Client
from serfmp.config.template import FILE_POLL
from serfmp.render.commands import RunningCommand
from serfmp.render.plan import PARTIAL_WAIT, ShellCommand
from serfmp.text.escaping import ESCAPES_LIMIT
from tests.harness import Agent, Launcher, eventually
from tests.harness.commands import run_command
from tests.harness.processes import is_running

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
TEMPLATE = """\
{% for m in members | where(tag='role=web') | alive %}
{{ m.name | haproxy_name }} {{ m.address }}
{% endfor %}
"""


@contextlib.contextmanager
def renderer(agent: Agent, *words: str) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(
        [sys.executable, "-m", "serfmp", "render", f"-rpc-addr={agent.options.rpc}", "-wait=50ms:2s", *words],
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.fixture
def source(tmp_path: Path) -> Path:
    path = tmp_path / "t.j2"
    path.write_text(TEMPLATE)
    return path


@pytest.mark.smoke
def test_a_file_follows_the_cluster_until_sigterm(launch: Launcher, source: Path, tmp_path: Path) -> None:
    out, reloads = tmp_path / "out", tmp_path / "reloads"
    alpha = launch.serfmp("alpha", tags={"role": "web"})
    with renderer(alpha, f"-template={source}:{out}:echo >> {reloads}") as process:
        eventually(
            lambda: out.exists() and out.read_text() == f"alpha {alpha.bind.host}\n", DEADLINE_S, "the first file"
        )
        beta = launch.serfmp("beta", tags={"role": "web"}, join=[alpha])
        eventually(lambda: "beta" in out.read_text(), DEADLINE_S, "the new member is in the file")
        beta.leave()
        eventually(lambda: "beta" not in out.read_text(), DEADLINE_S, "the member that left is gone")
        source.write_text("none\n")
        process.send_signal(signal.SIGHUP)
        eventually(lambda: out.read_text() == "none\n", DEADLINE_S, "the changed template is in force")
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
        assert process.stderr is not None
        log = process.stderr.read()
    assert "written, and its service reloaded (joined: beta)" in log
    assert len(reloads.read_text()) == 4


def test_a_renderer_waits_for_its_agent_and_survives_a_restart(launch: Launcher, source: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    options = launch.options("alpha")
    alpha = launch.serfmp("alpha", bind=options.bind, rpc=options.rpc, tags={"role": "web"})
    with renderer(alpha, f"-template={source}:{out}"):
        eventually(out.exists, DEADLINE_S, "the first file")
        alpha.kill()
        launch.serfmp("gamma", bind=options.bind, rpc=options.rpc, tags={"role": "web"})
        eventually(lambda: out.read_text().startswith("gamma "), DEADLINE_S, "the file shows the new agent")


@pytest.mark.parametrize("kind", ["serfmp", pytest.param("serf", marks=pytest.mark.interop)])
def test_once_writes_the_file_and_a_dry_run_shows_what_would_change(
    launch: Launcher, source: Path, tmp_path: Path, kind: str
) -> None:
    out = tmp_path / "out"
    agent: Agent = getattr(launch, kind)("alpha", tags={"role": "web"})
    words = [f"-template={source}:{out}"]
    program = (sys.executable, "-m", "serfmp")
    dry = run_command(agent, "render", *words, "-dry-run", program=program)
    assert (dry.returncode, out.exists()) == (2, False)
    assert f"+alpha {agent.bind.host}" in dry.stdout
    assert run_command(agent, "render", *words, "-once", program=program).returncode == 0
    assert out.read_text() == f"alpha {agent.bind.host}\n"
    assert run_command(agent, "render", *words, "-dry-run", program=program).returncode == 0


def test_a_dry_run_escapes_control_characters_only_on_a_terminal(
    launch: Launcher, source: Path, tmp_path: Path
) -> None:
    agent = launch.serfmp("alpha", tags={"role": "web\x1b[8m"})
    source.write_text("{{ members[0].tags.role }}\n")
    (tmp_path / "out").write_bytes(b"old\r\n" * ESCAPES_LIMIT)
    words = ["render", f"-rpc-addr={agent.options.rpc}", f"-template={source}:{tmp_path}/out", "-dry-run"]
    assert "\n+web\x1b[8m\n" in run_command(agent, *words).stdout
    ours, theirs = os.openpty()
    shown = b""
    with subprocess.Popen([sys.executable, "-m", "serfmp", *words], stdout=theirs), open(ours, "rb", 0) as screen:  # noqa: PTH123
        os.close(theirs)
        with contextlib.suppress(OSError):  # Linux reports the end as an error
            while data := screen.read(65536):
                shown += data
    assert shown.splitlines()[-2:] == [rb"-old\r", rb"+web\x1b[8m"]


def test_a_wrong_template_is_reported_and_changes_nothing(launch: Launcher, source: Path, tmp_path: Path) -> None:
    agent = launch.serfmp("alpha")
    source.write_text("{{ nothing }}")
    result = run_command(agent, "render", f"-template={source}:{tmp_path / 'out'}", "-once")
    assert result.returncode == 1
    assert f"{source}:1: 'nothing' is undefined" in result.stderr
    assert not (tmp_path / "out").exists()


def test_a_tag_from_the_network_adds_no_line(launch: Launcher, source: Path, tmp_path: Path) -> None:
    source.write_text("{{ self.tags.site | haproxy_name }}\n")
    agent = launch.serfmp("alpha", tags={"site": "x\nserver evil 10.0.0.9:80"})
    assert run_command(agent, "render", f"-template={source}:{tmp_path / 'out'}", "-once").returncode == 0
    assert re.fullmatch(r"x_server_evil_10\.0\.0\.9:80-[0-9a-f]{8}\n", (tmp_path / "out").read_text())


def test_once_without_an_agent_fails(source: Path, tmp_path: Path) -> None:
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "serfmp",
            "render",
            "-rpc-addr=127.0.0.1:1",
            f"-template={source}:{tmp_path / 'o'}",
            "-once",
        ],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "SERF_RPC_ADDR": ""},
    )
    assert (result.returncode, "Error connecting to Serf agent" in result.stdout) == (1, True)


@pytest.mark.smoke
def test_a_handler_renders_a_file_after_each_member_event(launch: Launcher, source: Path, tmp_path: Path) -> None:
    out, settings = tmp_path / "out", tmp_path / "agent.json"
    render = {"source": str(source), "destination": str(out)}
    settings.write_text(json.dumps({"event_handlers": [{"render": render}], "rpc_auth": "token"}))
    alpha = launch.serfmp("alpha", tags={"role": "web"}, extra=[f"-config-file={settings}"], wait=False)
    eventually(lambda: out.exists() and "alpha" in out.read_text(), DEADLINE_S, "the file shows the agent itself")
    launch.serfmp("beta", tags={"role": "web"}, join=[alpha])
    eventually(lambda: "beta" in out.read_text(), DEADLINE_S, "the file shows the new member")


def wait_for_line(process: subprocess.Popen[str], text: str) -> None:
    """Read the log until a line has this text. The time limit of the test is the deadline."""
    assert process.stderr is not None
    assert any(text in line for line in process.stderr), f"the renderer ended without '{text}'"


@pytest.mark.parametrize("kind", ["serfmp", pytest.param("serf", marks=pytest.mark.interop)])
def test_a_file_keeps_its_members_until_a_restarted_agent_has_joined(launch, source, tmp_path, kind) -> None:
    out, start = tmp_path / "out", getattr(launch, kind)
    template = f"-template={source}:{out}"
    web = launch.serfmp("web", tags={"role": "web"})
    balancer = start("balancer", join=[web])
    with renderer(balancer, template) as process:
        wait_for_line(process, "written")
        balancer.leave()
        balancer.wait_exit(DEADLINE_S)
        balancer = start("balancer", rpc=balancer.options.rpc, extra=[f"-retry-join={launch.options('down').bind}"])
        wait_for_line(process, "has not joined its cluster")
    for flag in ("-once", "-dry-run"):
        result = run_command(balancer, "render", template, flag, program=(sys.executable, "-m", "serfmp"))
        assert (result.returncode, "has not joined" in result.stderr) == (3, True)
    assert out.read_text().startswith("web ")
    with renderer(balancer, template) as process:
        wait_for_line(process, "has not joined its cluster")
        launch.serfmp("second", tags={"role": "web"}, join=[web])
        balancer.join(web)
        wait_for_line(process, "written")
    assert [line.split()[0] for line in out.read_text().splitlines()] == ["second", "web"]


def test_a_file_gains_new_members_and_keeps_missing_ones_until_the_advice_ends_the_wait(
    launch, source, tmp_path
) -> None:
    out, settings = tmp_path / "out", tmp_path / "render.toml"
    settings.write_text(f'[[template]]\nsource = "{source}"\ndestination = "{out}"\n')
    old = launch.serfmp("old", tags={"role": "web"})
    assert run_command(launch.serfmp("lb", join=[old]), "render", "-once", f"-config={settings}").returncode == 0
    restarted = launch.serfmp("lb", join=[launch.serfmp("new", tags={"role": "web"})])
    held = run_command(restarted, "render", "-once", f"-config={settings}")
    assert (held.returncode, [line.split()[0] for line in out.read_text().splitlines()]) == (3, ["new", "old"])
    with renderer(restarted, f"-config={settings}") as process:
        wait_for_line(process, "not yet rediscovered")
        settings.write_text(settings.read_text() + re.findall(r'join_timeout = "\w+"', held.stderr)[0])
        process.send_signal(signal.SIGHUP)
        eventually(lambda: "old" not in out.read_text(), PARTIAL_WAIT / 2, "the file is updated")


def test_a_file_of_unknown_origin_waits_for_the_join_unless_a_single_run_has_a_timeout(
    launch, source, tmp_path
) -> None:
    out = tmp_path / "out"
    out.write_text("web 10.0.0.1\n")
    agent = launch.serfmp("balancer", extra=[f"-retry-join={launch.options('down').bind}"])
    words = ["render", "-once", f"-template={source}:{out}"]
    assert (run_command(agent, *words).returncode, out.read_text()) == (3, "web 10.0.0.1\n")
    with renderer(agent, words[-1], "-join-timeout=1ms") as process:
        wait_for_line(process, "has not joined its cluster")
    assert out.read_text() == "web 10.0.0.1\n"
    assert (run_command(agent, *words, "-join-timeout=1ms").returncode, out.read_text()) == (0, "")


def test_a_failed_reload_is_owed_to_the_next_renderer_and_repeated(launch, source, tmp_path) -> None:
    out, service = tmp_path / "out", tmp_path / "service"
    agent = launch.serfmp("alpha", tags={"role": "web"})
    template = f"-template={source}:{out}:cp {out} {service}/"
    assert run_command(agent, "render", "-once", template).returncode == 1
    with renderer(agent, template) as process:
        wait_for_line(process, "the reload failed")
        service.mkdir()
        wait_for_line(process, "ran the reload command")
    assert (service / "out").read_text() == out.read_text()


def test_files_with_one_reload_are_restored_together(launch, source, tmp_path) -> None:
    one, two, log = (tmp_path / name for name in ("one", "two", "log"))
    for path in (one, two):
        path.write_text("old\n")
    reload = f"cut -c1-3 {one} {two} >> {log}; grep -q old {one}"
    agent = launch.serfmp("alpha", tags={"role": "web"})
    result = run_command(agent, "render", "-once", *(f"-template={source}:{path}:{reload}" for path in (one, two)))
    assert "The previous files were restored, and the service was reloaded" in result.stderr
    assert log.read_text().split() == ["alp", "alp", "old", "old"]


def test_a_reload_that_hangs_and_a_broken_template_delay_neither_other_files_nor_sigterm(
    launch, source, tmp_path
) -> None:
    (tmp_path / "broken.j2").write_text("{% for %}")
    agent, out = launch.serfmp("alpha", tags={"role": "web"}), tmp_path / "out"
    hanging = json.dumps(
        {"source": str(source), "destination": f"{out}.hangs", "reload": "sleep 9999", "reload_timeout": "3h"}
    )
    templates = (hanging, f"{tmp_path}/broken.j2:{out}.broken", f"{source}:{out}")
    with renderer(agent, *(f"-template={text}" for text in templates)) as process:
        wait_for_line(process, "broken.j2:1: ")
        launch.serfmp("beta", tags={"role": "web"}, join=[agent])
        eventually(lambda: out.exists() and "beta" in out.read_text(), DEADLINE_S, "the other file follows")
        commands = psutil.Process(process.pid).children(recursive=True)
        assert commands
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
    eventually(lambda: not any(map(is_running, commands)), DEADLINE_S, "the reload has ended")
    assert json.loads((tmp_path / ".out.hangs.lock").read_text())["is_owed"]


def test_a_check_that_hangs_is_killed_and_leaves_no_file(launch, source, tmp_path) -> None:
    template = {"source": str(source), "destination": f"{tmp_path}/out", "check": "sleep 999; :", "check_timeout": 0.2}
    result = run_command(launch.serfmp("alpha"), "render", "-once", f"-template={json.dumps(template)}")
    assert "was not updated: the check on the new file timed out after 0.2 s" in result.stderr
    assert [path.name for path in tmp_path.glob("*out*")] == [".out.lock"]


def has_unread_input(server) -> bool:
    """Return whether a connection to a server has data that the server has not read."""
    local = f"{int.from_bytes(socket.inet_aton(server.host), sys.byteorder):08X}:{server.port:04X}"
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return any(row[1] == local and int(row[4].partition(":")[2], 16) for row in rows)


def test_sigterm_ends_a_renderer_whose_agent_does_not_answer(launch, source, tmp_path) -> None:
    agent = launch.serfmp("alpha")
    with renderer(agent, f"-template={source}:{tmp_path}/out", "-rpc-timeout=0") as process:
        wait_for_line(process, "written")
        agent.pause_tree()
        process.send_signal(signal.SIGHUP)  # causes a request, unless an earlier one is unanswered
        eventually(lambda: has_unread_input(agent.options.rpc), DEADLINE_S, "the renderer waits for an answer")
        process.terminate()
        assert process.wait(DEADLINE_S) == 0


@pytest.mark.root
def test_a_full_disk_changes_nothing_and_the_file_follows_when_there_is_room(launch, source, tmp_path) -> None:
    disk, agent = tmp_path / "disk", launch.serfmp("alpha", tags={"role": "web"})
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", disk], check=True)
    try:
        with renderer(agent, f"-template={source}:{disk}/out") as process:
            wait_for_line(process, "written")
            with contextlib.suppress(OSError):
                (disk / "filler").write_bytes(bytes(1 << 20))
            launch.serfmp("beta", tags={"role": "web"}, join=[agent])
            wait_for_line(process, "No space left")
            assert sorted(path.name for path in disk.iterdir()) == [".out.lock", "filler", "out"]
            (disk / "filler").unlink()
            wait_for_line(process, "written (joined: beta)")
    finally:
        subprocess.run(["umount", disk], check=True)


def test_a_killed_renderer_leaves_a_whole_file_and_its_successor_reloads_the_service(launch, source, tmp_path) -> None:
    out, service = tmp_path / "out", tmp_path / "service"
    agent = launch.serfmp("alpha", tags={"role": "web"})
    assert run_command(agent, "render", "-once", f"-template={source}:{out}:kill -KILL $PPID").returncode == -9
    assert run_command(agent, "render", "-once", f"-template={source}:{out}:cp {out} {service}").returncode == 0
    assert service.read_text() == f"alpha {agent.bind.host}\n"


def start_with_handler(launch, tmp_path, handler=(), agent=(), **render):
    """Start an agent whose handler renders `t.j2` to `out`, both relative to its configuration file."""
    settings = tmp_path / "agent.json"
    handler = {"render": {"source": "t.j2", "destination": "out", **render}, **dict(handler)}
    settings.write_text(json.dumps({"event_handlers": [handler], **dict(agent)}))
    return launch.serfmp("alpha", tags={"role": "web"}, extra=[f"-config-file={settings}"], wait=False)


def wait_for_text(path: Path, text: str) -> None:
    eventually(lambda: path.exists() and text in path.read_text(), DEADLINE_S, f"'{text}' is in {path.name}")


def test_a_handler_reads_its_template_only_at_the_start_and_at_a_reload_without_mistakes(
    launch, source, tmp_path
) -> None:
    out = tmp_path / "out"
    alpha = start_with_handler(launch, tmp_path)
    wait_for_text(out, "alpha")
    source.write_text("{% for")
    launch.serfmp("beta", tags={"role": "web"}, join=[alpha])
    wait_for_text(out, "beta")
    alpha.signal(signal.SIGHUP)
    alpha.wait_log("t.j2:1: ", DEADLINE_S)
    launch.serfmp("gamma", tags={"role": "web"}, join=[alpha])
    wait_for_text(out, "gamma")
    source.write_text("edited")
    alpha.signal(signal.SIGHUP)
    wait_for_text(out, "edited")


@pytest.mark.parametrize("backoff", ["1s", "1h"])
def test_a_handler_repeats_a_failed_reload_by_itself_and_at_once_after_sighup(
    launch, source, tmp_path, backoff
) -> None:
    alpha = start_with_handler(launch, tmp_path, {"backoff": backoff}, reload=f"cp {tmp_path}/out {tmp_path}/service/")
    alpha.wait_log("will be retried in", DEADLINE_S)
    (tmp_path / "service").mkdir()
    if backoff == "1h":
        alpha.signal(signal.SIGHUP)
    wait_for_text(tmp_path / "service/out", "alpha")


def test_a_handler_keeps_the_file_until_its_agent_has_joined(launch, source, tmp_path) -> None:
    out, seed = tmp_path / "out", launch.options("web").bind
    out.write_text("web\n")
    alpha = start_with_handler(launch, tmp_path, agent={"retry_join": [str(seed)], "retry_interval": "1s"})
    alpha.wait_log("has not joined its cluster", DEADLINE_S)
    assert out.read_text() == "web\n"
    launch.serfmp("web", bind=seed, tags={"role": "web"})
    wait_for_text(out, f"alpha {alpha.bind.host}\nweb ")


def test_relative_paths_of_a_handler_start_at_its_working_directory_if_the_template_is_there(
    launch, source, tmp_path
) -> None:
    (tmp_path / "cwd").mkdir()
    (tmp_path / "cwd/t.j2").write_text("found there")
    start_with_handler(launch, tmp_path, {"cwd": f"{tmp_path}/cwd"})
    wait_for_text(tmp_path / "cwd/out", "found there")


@pytest.mark.root
def test_a_reload_has_the_priority_of_the_agent_and_no_withheld_token(launch, source, tmp_path) -> None:
    seen = tmp_path / "seen"
    reload = f"echo $(nice) $(cat /proc/self/oom_score_adj) ${{SERF_RPC_AUTH-none}} > {seen}"
    start_with_handler(launch, tmp_path, {"nice": 15}, {"rpc_auth": "token", "withhold_secrets": True}, reload=reload)
    wait_for_text(seen, "\n")
    assert seen.read_text().split() == [str(os.nice(0)), Path("/proc/self/oom_score_adj").read_text().strip(), "none"]


def test_a_renderer_logs_that_the_next_agent_refuses_it(launch, source, tmp_path) -> None:
    agent, file, lines = launch.serfmp("a"), tmp_path / "out", []
    with renderer(agent, f"-template={source}:{file}") as process:
        threading.Thread(target=lambda: lines.extend(process.stderr), daemon=True).start()
        eventually(file.exists, DEADLINE_S, "the file is written")
        agent.kill()
        eventually(lambda: "cannot reach the agent" in "".join(lines), DEADLINE_S, "the loss is logged")
        (tmp_path / "token").write_text("new-token-0123456789")
        launch.serfmp("b", rpc=agent.options.rpc, extra=[f"-rpc-auth-file={tmp_path}/token"])
        eventually(lambda: "Authentication required" in "".join(lines), DEADLINE_S, "the refusal is logged")


def test_the_reload_of_a_handler_can_call_an_agent_with_a_token(launch, source, tmp_path) -> None:
    reload = f"{shlex.quote(sys.executable)} -m serfmp members > {tmp_path}/seen"
    start_with_handler(launch, tmp_path, agent={"rpc_auth": "token"}, reload=reload)
    wait_for_text(tmp_path / "seen", "alive")


@pytest.mark.smoke
@pytest.mark.parametrize(("withholds", "seen"), [(False, "token"), (True, "none")])
def test_commands_inherit_the_token_unless_it_is_withheld(withholds, seen, monkeypatch) -> None:
    monkeypatch.setenv("SERF_RPC_AUTH", "token")
    command = RunningCommand(ShellCommand("echo ${SERF_RPC_AUTH-none}; false", 60.0, withholds_token=withholds))
    assert command.end(os.waitstatus_to_exitcode(os.waitpid(command.pid, 0)[1])).endswith(f"\n{seen}")


def test_a_removed_file_is_written_again_unless_its_reload_has_moved_it(launch, source, tmp_path) -> None:
    by_handler, out, moved = (tmp_path / name for name in ("out", "followed", "moved"))
    source.write_text("{{ self.name }} {{ self.status == 'dead' }}")
    alpha = start_with_handler(launch, tmp_path)
    wait_for_text(by_handler, "alpha")
    alpha.wait_log("t.j2:1: unknown status 'dead'", DEADLINE_S)
    moving = f"-template={source}:{moved}:rm {moved}; echo reloaded >> {moved}.log"
    with renderer(alpha, moving, f"-template={source}:{out}") as process:
        for _ in range(2):
            wait_for_line(process, "written")
        for path in (by_handler, out):
            path.unlink()
            wait_for_text(path, "alpha")
    assert (tmp_path / "moved.log").read_text() == "reloaded\n"


def test_a_file_that_is_removed_during_a_run_of_its_handler_is_written_again(launch, source, tmp_path) -> None:
    out, trap = tmp_path / "out", tmp_path / "trap"
    alpha = start_with_handler(launch, tmp_path, reload=f"if [ -e {trap} ]; then rm {out} {trap}; fi")
    alpha.wait_log("script errors", DEADLINE_S)
    trap.touch()
    launch.serfmp("beta", tags={"role": "web"}, join=[alpha])
    eventually(lambda: not trap.exists(), DEADLINE_S, "the file is removed")
    wait_for_text(out, "beta")


def test_a_file_that_is_removed_during_the_second_of_two_adjacent_runs_is_written_again(launch, source, tmp_path):
    source.write_text("{{ self.tags.role }}")
    out, gate, removed = tmp_path / "out", tmp_path / "gate", tmp_path / "removed"
    remove_once = f"if grep -q db {out} && mkdir {removed}; then rm {out}; touch {removed}/done; fi"
    alpha = start_with_handler(launch, tmp_path, reload=f"until [ -e {gate} ]; do sleep 0.05; done; {remove_once}")
    wait_for_text(out, "web")
    alpha.set_tags({"role": "db"})
    gate.touch()
    eventually((removed / "done").exists, DEADLINE_S, "the file is removed")
    alpha.wait_log("was removed; recreating it", DEADLINE_S)
    wait_for_text(out, "db")


def test_a_slow_reload_that_moves_the_file_runs_once_for_each_change(launch, source, tmp_path) -> None:
    source.write_text("{{ self.tags.role }}")
    out, live = tmp_path / "out", tmp_path / "live"
    alpha = start_with_handler(launch, tmp_path, reload=f"sleep {1.5 * FILE_POLL}; mv {out} {live}")
    wait_for_text(live, "web")
    for role in "db", "cache":
        alpha.set_tags({"role": role})
        wait_for_text(live, role)
    assert b"recreating it" not in alpha.log_after(0)


@pytest.mark.quiet
def test_a_handler_keeps_a_file_while_a_script_joins_its_new_agent(launch, source, tmp_path) -> None:
    out, web = tmp_path / "out", launch.serfmp("web", tags={"role": "web"})
    out.write_text("alpha\nweb\n")
    alpha = start_with_handler(launch, tmp_path)
    alpha.wait_log("it would shrink, and the agent has just started", DEADLINE_S)
    assert out.read_text() == "alpha\nweb\n"
    alpha.join(web)
    wait_for_text(out, f"web {web.bind.host}")


def test_a_check_sees_the_new_files_of_its_service_and_a_failure_takes_them_back(launch, source, tmp_path) -> None:
    agent, part, main = launch.serfmp("alpha", tags={"role": "web"}), tmp_path / "part", tmp_path / "main"

    def render(wanted: str) -> int:
        check = f"grep -q {wanted} {part} && test -s"
        checked = json.dumps({"source": str(source), "destination": str(main), "check": check, "reload": "true"})
        return run_command(
            agent, "render", "-once", f"-template={checked}", f"-template={source}:{part}:true"
        ).returncode

    assert (render("beta"), part.exists(), main.exists()) == (1, False, False)
    assert (render("alpha"), part.exists(), main.exists()) == (0, True, True)


def test_render_runs_that_are_merged_are_not_reported_as_dropped(launch, source, tmp_path) -> None:
    started, gate = tmp_path / "started", tmp_path / "gate"
    source.write_text("{{ members[0].tags.turn | default('none') }}")
    reload = f"touch '{started}'; until [ -e '{gate}' ]; do sleep 0.1; done"
    alpha = start_with_handler(launch, tmp_path, reload=reload)
    eventually(started.exists, DEADLINE_S, "the first run blocks")
    with Client(str(alpha.options.rpc)) as client:
        for turn in range(4):
            client.tags({"turn": str(turn)})
            eventually(lambda turn=turn: alpha.log().count("event: member-update") > turn, DEADLINE_S, "the event")
        gate.touch()
        wait_for_text(tmp_path / "out", "3")
        assert [handler.dropped for handler in client.handlers()] == [0]
    assert "cannot keep up" not in alpha.log()


@pytest.mark.linux
def test_a_renderer_works_under_an_address_space_limit(launch: Launcher, source: Path, tmp_path: Path) -> None:
    program = ("prlimit", f"--as={200 << 20}", sys.executable, "-m", "serfmp")
    done = run_command(launch.serfmp("alpha"), "render", "-once", f"-template={source}:{tmp_path}/out", program=program)
    assert done.returncode == 0, done.stderr


@pytest.mark.linux
@pytest.mark.release
@pytest.mark.timeout(300)
def test_the_unit_status_reports_an_update_that_stays_held_back(launch, source, tmp_path, monkeypatch) -> None:
    alpha = launch.serfmp("alpha", tags={"role": "web"})
    config = tmp_path / "render.toml"
    config.write_text(f"[[template]]\nsource = '{source}'\ndestination = '{tmp_path}/out'\nmin_members = 2\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")
        manager.settimeout(2 * DEADLINE_S)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{manager.getsockname()[1:].decode()}")
        with renderer(alpha, f"-config={config}"):
            monkeypatch.delenv("NOTIFY_SOCKET")
            assert manager.recv(4096).endswith(b"no file has failed")
            assert manager.recv(4096).startswith(b"STATUS=cannot update")
            launch.serfmp("beta", join=[alpha])
            assert manager.recv(4096).endswith(b"no file has failed")


@pytest.mark.quiet
def test_a_template_with_an_import_does_not_grow_with_each_render(
    launch: Launcher, source: Path, tmp_path: Path
) -> None:
    (tmp_path / "shared.j2").write_text("{% set megabytes = 'x'.ljust(4000000) %}")
    source.write_text("{% import 'shared.j2' as shared %}{{ self.tags.round }}")
    agent, out, sizes = launch.serfmp("alpha", tags={"round": "none"}), tmp_path / "out", []
    with renderer(agent, f"-template={source}:{out}") as process, Client(str(agent.options.rpc)) as client:
        for text in map(str, range(20)):
            client.tags({"round": text})
            eventually(lambda text=text: out.exists() and out.read_text() == text, DEADLINE_S, "the tag is rendered")
            sizes.append(psutil.Process(process.pid).memory_info().rss)
    assert sizes[-1] - sizes[2] < 30_000_000
