"""A stopped run is over: every place that stops a command reaches all its processes, and waits for the last one."""

import json
import os
import shlex
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from serfmp.client import Client
from tests.events.stage import process_is_there
from tests.harness import eventually
from tests.harness.files import lines
from tests.harness.programs import require
from tests.harness.rollouts import kill_workers

pytestmark = pytest.mark.integration

STEP = """#!/bin/sh
# Holds a lock until it is killed, or the test has removed this file.
exec 9>>"$1.lock"
if flock -n 9; then echo began >>"$1"; else echo overlapped >>"$1"; exit; fi
trap 'echo terminated >>"$1"' TERM
touch "$1.ready"
[ "$2" != suspends ] || kill -STOP $$
for _ in $(seq 600); do [ -e "$0" ] || exit; sleep 0.5 9>&- & wait; done
"""

FORMS = {
    "plain": "{step}",
    "pipeline": "{step} | cat",
    "timeout": "timeout 600 {step}",
    "nested": "timeout 600 sh -c 'timeout 600 {step}; true'",
    "job-control": "bash -c 'set -m; true | {step} & wait'",
    "orphan": "(sh -c 'timeout 600 {step}; true' &); sleep 600",
    "flock": "flock {log}.outer {step}",
    "sudo": "sudo -n {step}",
    "runuser": "runuser -u nobody -- {step}",
    "trap": "trap 'timeout 600 {step}' TERM; (touch {log}.ready; exec sleep 600) & wait",
    "suspended": "{step} suspends",
    "daemon": "setsid {step} >/dev/null 2>&1 & sleep 600",
}
"""Command lines around a step that survives SIGTERM."""

HOST = """set -e; hostname localhost; mount -t tmpfs -o mode=755 none /run; mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
mkdir -p /etc/serfmp/tasks; cp "$0"/*.sh /etc/serfmp/tasks
systemd-socket-activate --listen=/run/serfmp-tasks.socket --inetd --accept "$PYTHON" -m serfmp --serve-task &
exec "$@"
"""
"""Gives an agent a socket for tasks, and a host name that sudo need not look up."""

HANDLER = {"on": ["user:go"], "grace": "500ms"}

CANCELLED = {"python", "task"}
"""Places where the test stops each run. On a busy machine, a short timeout would expire while Python starts."""


@pytest.fixture
def directory():
    """Return a directory with `step`, which other users can enter."""
    path = Path(tempfile.mkdtemp())
    path.chmod(0o777)
    (path / "step").write_text(STEP)
    (path / "step").chmod(0o755)
    yield path
    (path / "step").unlink()
    shutil.rmtree(path, ignore_errors=True)


def configure(place, script):
    """Return the setting and its entry that run a script in this place."""
    name, line = script.stem, f"cd . && {script}; true"
    match place:
        case "handler":
            return "event_handlers", {
                **HANDLER,
                "run": line,
                "timeout": "1s",
                "retries": 100,
                "backoff": "1ms",
                "nice": 0,
            }
        case "task":
            return "event_handlers", {**HANDLER, "name": name, "task": script.name}
        case "python":
            script.with_suffix(".py").write_text(f"import os\ndef run(event): os.system({line!r})\n")
            return "event_handlers", {**HANDLER, "name": name, "python": f"{script.with_suffix('.py')}:run", "nice": 0}
        case "check":
            return "services", {"name": name, "port": 80, "check": {"run": line, "timeout": "1s", "every": "500ms"}}
        case _:
            render = {"source": str(script), "destination": f"{script}.out", "reload": line, "reload_timeout": "1s"}
            return "event_handlers", {"name": name, "render": render, "backoff": "1ms"}


@pytest.mark.root
@pytest.mark.linux
@pytest.mark.parametrize("place", ["handler", "check", "reload", "python", "task"])
def test_no_process_of_a_stopped_run_overlaps_the_next_run_except_a_daemon(launch, directory, place):
    require("sudo", "systemd-analyze")
    settings, logs = {}, {name: directory / name for name in FORMS}
    if place == "reload":  # it is killed without SIGTERM
        del logs["trap"]
    for name, log in logs.items():
        script = directory / f"{name}.sh"
        script.write_text("#!/bin/sh\n" + FORMS[name].format(step=f"{directory}/step {log}", log=log) + "\n")
        script.chmod(0o755)
        key, entry = configure(place, script)
        settings.setdefault(key, []).append(entry)
    (directory / "agent.json").write_text(json.dumps({**settings, "import_timeout": "2m", "script_grace": "0s"}))
    prefix = ["env", f"PYTHON={sys.executable}", "unshare", "--mount", "--uts", "sh", "-c", HOST, str(directory)]
    agent = launch.serfmp("a", prefix=prefix, extra=[f"-config-file={directory}/agent.json"])
    agent.event("go")

    def list_overlapped():
        return {name for name, log in logs.items() if "overlapped" in lines(log)}

    def list_unfinished():
        # In the form `trap`, the step begins after SIGTERM.
        wanted = {name: {"began"} if place == "reload" or name == "trap" else {"began", "terminated"} for name in logs}
        return {
            name
            for name, log in logs.items()
            if not (wanted[name] <= set(lines(log)) and lines(log).count("began") > 1)
        }

    def is_done():
        pending = list_unfinished() - list_overlapped()
        for name in pending if place in CANCELLED else ():
            if (ready := directory / f"{name}.ready").exists():
                ready.unlink()
                client.cancel_handler(name)
                client.run_handler(name)
        return not pending

    with Client(str(agent.options.rpc)) as client:
        eventually(is_done, 120, "each form has been stopped, and has run again")
    assert list_overlapped() == (set() if place == "task" else {"daemon"})


@pytest.mark.smoke
@pytest.mark.linux
def test_the_crash_of_a_worker_ends_the_steps_below_its_scripts(launch, tmp_path):
    file = tmp_path / "pid"
    agent = launch.serfmp("a", handlers=[f"""user=timeout 600 sh -c 'echo $$ >"{file}"; exec sleep 600'; true"""])
    agent.event("go")
    (pid,) = eventually(lambda: lines(file), 60, "the step has begun")
    kill_workers(agent)
    eventually(lambda: not process_is_there(int(pid)), 60, "the step has been killed")


@pytest.mark.root
@pytest.mark.linux
def test_a_process_that_the_agent_may_not_kill_is_logged_and_does_not_block_the_handler(launch, directory):
    log = directory / "log"
    line = f"setpriv --reuid=65534 sh -c 'echo $$ >>{log}.pid; exec {directory}/step {log}'; true"
    handler = {"name": "deploy", "on": ["user:go"], "run": line, "grace": "1ms"}
    (directory / "agent.json").write_text(json.dumps({"event_handlers": [handler]}))
    prefix = ["setpriv", "--bounding-set=-kill", "--inh-caps=-kill"]
    agent = launch.serfmp("a", prefix=prefix, extra=[f"-config-file={directory}/agent.json"])
    agent.event("go")
    eventually(lambda: lines(log), 60, "the step has begun")
    with Client(str(agent.options.rpc)) as client:
        client.cancel_handler("deploy")
        agent.event("go")
        agent.wait_log("Script 'deploy' has processes that the agent may not kill", 60)
    try:
        eventually(lambda: len(lines(log)) == 2, 60, "the next run has begun")
        assert lines(log) == ["began", "overlapped"]
    finally:
        os.kill(int(lines(directory / "log.pid")[0]), signal.SIGKILL)


@pytest.mark.smoke
@pytest.mark.linux
def test_a_script_that_prompts_is_logged_and_can_be_cancelled(launch, tmp_path):
    master, slave = os.openpty()
    # The leader of a process group cannot start a session, so it first joins the group of a child. That of its parent
    # has no ID here if its leader is outside the PID namespace.
    take_terminal = f"""import os, subprocess, sys
with subprocess.Popen("cat", stdin=subprocess.PIPE, process_group=0) as cat: os.setpgid(0, cat.pid); os.setsid()
os.open("{os.ttyname(slave)}", os.O_RDWR); os.execv(sys.argv[1], sys.argv[1:])"""
    prompt = f"timeout 600 sh -c 'trap \"touch {shlex.quote(str(tmp_path))}/tidied; exit\" TERM; read word </dev/tty'"
    handlers = ["user:go=sleep 600", f"user:go=echo hello >/dev/tty; {prompt}; true"]
    with os.fdopen(master, "rb", buffering=0) as terminal, os.fdopen(slave, "rb"):
        agent = launch.serfmp("a", prefix=[sys.executable, "-c", take_terminal], handlers=handlers)
        agent.event("go")
        agent.wait_log("true' is suspended", 60)
        assert terminal.read(5) == b"hello"
        with Client(str(agent.options.rpc)) as client:
            client.cancel_handler(handlers[1])
        eventually((tmp_path / "tidied").exists, 60, "it has cleaned up")
        assert b"'sleep 600' is suspended" not in agent.log_after(0)
        agent.close()
