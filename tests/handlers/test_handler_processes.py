"""Python handlers in real agents: calls, faults, reloads and the end of hosts."""

import json
import os
import random
import signal
from collections import Counter

import pytest

from serfmp.agent.roles import DEFAULT_NICE
from serfmp.client import Client
from serfmp.system.scripts import LIMITS
from tests.agent.test_priorities import may_raise_priority
from tests.handlers.node import HEAD, wait_gone
from tests.harness import eventually
from tests.harness.certificates import Authority
from tests.harness.commands import run_command
from tests.harness.files import lines

pytestmark = pytest.mark.integration


@pytest.mark.smoke
def test_each_kind_of_event_reaches_its_function(start, tmp_path):
    text = """
        @member_join
        async def joined(event):
            await asyncio.to_thread(int)
            note([(m.name, m.address, m.status, dict(m.tags)) for m in event.members])

        @user_event("e", retries=1, backoff=0)
        def again(event):
            note((event.name, event.payload, event.attempt, event.node, event.tags["role"]))
            assert event.attempt == 2
            event.client.set_value("app/big", bytes(65536))

        @value("app/")
        def changed(event):
            note((event.key, len(event.value), event.writer))

        @query("echo", response_limit="64KiB")
        def echo(event):
            print("no response")
            return event.payload * 1000 + event.source.encode()

        def healthy(check):
            return (check.service, check.port) == ("db", 1) and (HERE / "up").exists()
    """
    check = {"python": f"{tmp_path}/ops.py:healthy", "every": 0.1}
    settings = {"orchestration": True, "state_dir": f"{tmp_path}/state", "rpc_auth": "secret"}
    node = start(text, settings | {"services": [{"name": "db", "port": 1, "check": check}]}, tags={"role": "web"})
    node.client.event("e", b"\xff\0", coalesce=False)
    eventually(lambda: len(node.notes()) == 4, 60, "all handlers have run")
    (member,) = [line for line in node.notes() if line.startswith("[")]
    assert member.startswith(f"[('a', '{node.agent.bind.host}', 'alive', {{")
    assert [line for line in node.notes() if line != member] == [
        r"('e', b'\xff\x00', 1, 'a', 'web')",
        r"('e', b'\xff\x00', 2, 'a', 'web')",
        "('app/big', 65536, 'a')",
    ]
    assert node.ask("echo", b"0123456789") == b"0123456789" * 1000 + b"a"
    node.agent.wait_log("Service 'db' is failing: raised CheckFailedError", 60)
    (tmp_path / "up").touch()
    node.agent.wait_log("Service 'db' is passing", 60)


def test_code_that_exceeds_the_buffer_of_the_socket_reaches_the_host(start):
    noise = random.Random(1).randbytes(450_000).hex()
    node = start(f"NOISE = '{noise}'\n@query('size')\ndef size(event): return str(len(NOISE))")
    (node.directory / "ops.py").unlink()
    assert node.ask("size") == b"900000"


def test_handlers_reach_an_agent_whose_rpc_has_tls(launch, tmp_path):
    authority = Authority(tmp_path / "tls")
    cert, key = authority.issue("agent", "agent")
    (tmp_path / "ops.py").write_text(HEAD + "@member_join\ndef a(event): note(event.client.members()[0].name)")
    (tmp_path / "template").write_text("{{ members | length }}")
    render = {"source": f"{tmp_path}/template", "destination": f"{tmp_path}/rendered"}
    settings = {"rpc_tls_cert": cert, "rpc_tls_key": key, "event_handlers": [{"render": render}]}
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    flags = [f"-config-file={tmp_path}/agent.json", f"-handlers={tmp_path}/ops.py"]
    variables = {"SERF_RPC_TLS_CA": authority.ca, "SERF_RPC_TLS_SERVER_NAME": "agent"}
    launch.serfmp("secure", extra=flags, env=variables, wait=False)
    eventually(lambda: lines(tmp_path / "notes") == ["secure"], 60, "the function has asked the agent")
    eventually((tmp_path / "rendered").exists, 60, "the renderer has asked the agent")


@pytest.mark.parametrize("has_functions", [False, True])
def test_an_agent_imports_code_for_functions_only_if_it_has_some(launch, tmp_path, has_functions):
    (tmp_path / "ops.py").write_text(HEAD)
    extra = [f"-handlers={tmp_path}/ops.py"] * has_functions
    agent = launch.serfmp("a", handlers=["query:pid=true"], extra=extra, prefix=["env", "PYTHONPROFILEIMPORTTIME=1"])
    for name in ("true", "pid")[: 1 + has_functions]:
        assert run_command(agent, "handlers", "run", name).returncode == 0
    agent.leave()
    agent.wait_exit(60)
    for module in ("agent.python_modules", "events.executors.python", "wire.handler_protocol"):
        assert (f"serfmp.{module}" in agent.errors()) == has_functions
    assert "serfmp.handlers" not in agent.errors()


def test_a_rollout_runs_a_function(start, tmp_path):
    text = "@query('deploy')\ndef deploy(event): note((event.text, bool(event.rollout)))"
    node = start(text, {"orchestration": True, "standalone": True, "state_dir": f"{tmp_path}/state"})
    done = run_command(node.agent, "rollout", "deploy", "v2")
    assert (done.returncode, node.notes()) == (0, ["('v2', True)"]), done.stdout + done.stderr


def test_an_exit_with_256_is_a_failure_although_its_lowest_byte_is_0(start):
    node = start("@query('quit')\ndef leave(event): raise SystemExit(256)")
    done = run_command(node.agent, "handlers", "run", "leave")
    assert (done.returncode, "exit(256)" in done.stdout + done.stderr) == (1, True), done
    with Client(str(node.agent.options.rpc)) as client:
        assert [run.code for handler in client.handlers() for run in handler.last] == [1]


def test_a_failure_shows_its_traceback_only_on_the_node_and_keeps_the_host(start):
    node = start("""
        @query("fail")
        def fail(event):
            print(os.getpid())
            logging.info("logged")
            subprocess.run(["echo", "of a program"])
            raise KeyError("private")
    """)
    first, second = node.run("fail"), node.run("fail")
    assert (first.error, first.output) == ("raised KeyError", second.output)
    assert b"\nINFO root: logged\nof a program\nTraceback" in first.output
    assert first.output.endswith(b"in fail\n    raise KeyError(\"private\")\nKeyError: 'private'\n")
    assert node.ask("fail") == b"raised KeyError"


FAULTS = {
    "os._exit(0)": "its process exited with status 0 during the call",
    "sys.exit(3)": "called exit(3)",
    "import ctypes; ctypes.string_at(0)": "signal: segmentation fault",
    "bytearray(1 << 30)": "raised MemoryError",
    "os.closerange(0, 1024)": "its process exited with status 1 during the call",
    "os.close(3); globals().update(file=open(HERE / 'notes', 'a'))": "its process exited with status 1 during the call",
    "os.write(3, bytes(100))": (
        "it wrote to the file descriptor that its handler process uses to communicate with the agent"
    ),
    "sys.stdout.close()": "",
    "os.close(1)": "",
    "os.fork() and os.wait()": "",
    "for _ in range(1024): os.write(1, bytes(1 << 20))": "",
    "while True: pass": "signal: cpu time limit exceeded",
}


@pytest.mark.smoke
def test_a_fault_hurts_only_its_own_call(start):
    limits = {key: value for key, value in {"address_space": "512MiB", "cpu_seconds": 2}.items() if key in LIMITS}
    node = start(f"""
        @user_event("do", limits={limits}, nice=0)
        def do(event):
            exec(event.text)
    """)
    neighbor, processes = node.ask("pid"), node.agent.pids_by_role()
    for code, error in FAULTS.items():
        if "MemoryError" in error and "address_space" not in LIMITS:
            continue
        result = node.run("do", "user:do", code.encode())
        assert result.error == error, code
        assert result.output_size == 1 << 30 or "1 << 20" not in code
        after = node.run("do", "user:do", b"print('well')")
        assert (after.error, after.output) == ("", b"well\n"), code
    assert (node.ask("pid"), node.notes()) == (neighbor, [])
    assert node.agent.pids_by_role() | {"other": ()} == processes | {"other": ()}


@pytest.mark.parametrize("buffer", ["buffer", "detach()"])
def test_a_handler_can_rewrap_its_output_at_import_and_in_every_call(start, buffer):
    node = start(f"""
        import gc, io

        def rewrap():
            sys.stdout = io.TextIOWrapper(sys.stdout.{buffer}, encoding="utf-8")
            sys.stderr = io.TextIOWrapper(sys.stderr.{buffer}, encoding="utf-8")
            gc.collect()

        rewrap()

        @user_event("say")
        def say(event):
            if event.payload:
                rewrap()
            print("out")
            print("err", file=sys.stderr)
            note(os.getpid())
    """)
    for payload in b"", b"again", b"again", b"":
        result = node.run("say", "user:say", payload)
        assert (result.error, sorted(result.output.split())) == ("", [b"err", b"out"])
    assert len(set(node.notes())) == 1


def test_a_timeout_interrupts_the_function_and_kills_it_if_that_fails(start):
    node = start("""
        @user_event(timeout=2, grace=60)
        def sleeps(event):
            try:
                signal.pause()
            except Exception:
                print("caught")
            finally:
                print("cleaned")

        @user_event(timeout=2, grace=60)
        async def waits(event):
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(int)
                print("cleaned")

        @user_event(timeout=2, grace=0.1)
        def blocks(event):
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            signal.pause()

    """)
    neighbor = node.ask("pid")
    numbers = {name: node.client.run_handler(name)[0] for name in ("sleeps", "waits", "blocks")}
    results = {name: node.result(name, number) for name, number in numbers.items()}
    for name in ("sleeps", "waits"):
        assert results[name].error == "time limit exceeded (raised Interrupted)"
        assert results[name].output.startswith(b"cleaned\nTraceback")
        assert f"in {name}".encode() in results[name].output
    assert results["blocks"].error == "time limit exceeded (signal: killed)"
    assert node.ask("pid") == neighbor


def test_hosts_are_replaced_at_their_limits_and_when_their_variables_change(start, tmp_path):
    (tmp_path / "env").write_text("COLOR=red\n")
    text = """
        kept = []
        NICE_OF_IMPORT = os.nice(0)

        @query("runs", max_runs=2)
        def runs(event):
            return str(os.getpid())

        @query("memory", max_memory="60MiB")
        def memory(event):
            kept.append(b"x" * (30 << 20))
            return str(len(kept))

        @query("env", env_file=HERE / "env", cwd="/", nice=19)
        def env(event):
            return f"{os.environ['COLOR']} {os.environ.get('MY_TOKEN')} {os.getcwd()} {os.nice(0)} {NICE_OF_IMPORT}"
    """
    node = start(text, env={"MY_TOKEN": "secret"})
    first, second, third = (node.ask("runs") for _ in range(3))
    assert first == second != third
    wait_gone(first)
    assert [node.ask("memory") for _ in range(3)] == [b"1", b"2", b"1"]
    of_import = min(os.nice(0) + (0 if may_raise_priority() else DEFAULT_NICE), 19)
    assert node.ask("env") == b"red None / 19 %d" % of_import
    (tmp_path / "env").write_text("COLOR=blue\n")
    assert node.ask("env") == b"blue None / 19 %d" % of_import


def test_each_unit_of_concurrency_has_a_host(start, gate):
    node = start("@user_event(order='none', concurrency=3)\ndef wide(event): note(os.getpid()); wait_for_gate()")
    for _ in range(9):
        node.client.event("e", coalesce=False)
    eventually(lambda: len(node.notes()) == 3, 60, "three calls overlap")
    gate.close()
    eventually(lambda: len(node.notes()) == 9, 60, "all have run")
    assert len(set(node.notes())) == 3


VERSIONED = """
    import helper

    @query("version", max_runs=1)
    def version(event):
        return "{0}" + helper.WORD

    @user_event
    def slow(event):
        note(os.getpid())
        wait_for_gate()
        print("{0}")
"""


@pytest.mark.smoke
def test_a_reload_changes_the_code_only_if_it_succeeds_and_lets_calls_finish(start, gate, tmp_path):
    (tmp_path / "helper.py").write_text("WORD = 'a'")
    node = start(VERSIONED.format(1))
    warm = node.ask("pid")
    running, queued = (node.client.run_handler("slow")[0] for _ in range(2))
    (old,) = eventually(node.notes, 60, "the call runs")
    node.write(VERSIONED.format(2))
    (tmp_path / "helper.py").write_text("WORD = = 'b'")
    refused = node.client.reload()
    assert not refused.ok
    assert "helper.py:1" in refused.lines[0]
    assert (node.ask("version"), node.ask("pid")) == (b"1a", warm)
    (tmp_path / "helper.py").write_text("WORD = 'b'")
    assert node.client.reload().ok
    wait_gone(warm)
    assert node.ask("version") == b"2b"
    gate.close()
    assert [node.result("slow", number).output for number in (running, queued)] == [b"1\n", b"2\n"]
    wait_gone(old)


def test_a_reload_names_the_handlers_that_it_skips(start, tmp_path):
    node = start("")
    (tmp_path / "web.py").write_text("from serfmp.handlers import user_event\n@user_event\ndef deploy(event): pass")
    node.write("import web")
    reloaded = node.client.reload()
    assert reloaded.ok
    assert any("skipping handler 'deploy'" in line for line in reloaded.lines)


def test_the_supervisor_serves_while_a_reload_imports(start, gate):
    node = start("", {"import_timeout": "60s"})
    node.write("note('importing'); wait_for_gate()\n@query('new')\ndef new(event): return 'yes'")
    node.agent.signal(signal.SIGHUP)
    eventually(node.notes, 60, "the import has begun")
    assert node.client.config()  # the supervisor answers this
    gate.close()
    node.agent.wait_log("Reloaded: handler added: new", 60)
    assert node.ask("new") == b"yes"


def test_hosts_end_with_the_agent(start):
    node = start(
        """
        @user_event
        def idle(event):
            atexit.register(note, "exit")

        @user_event
        def stuck(event):
            atexit.register(signal.pause)

        @user_event
        def busy(event):
            try:
                note("began")
                signal.pause()
            except Interrupted:
                note("interrupted")
        """,
        {"script_grace": "0s"},
    )
    node.run("idle")
    node.run("stuck")
    node.client.run_handler("busy")
    eventually(node.notes, 60, "the call runs")
    node.agent.signal(signal.SIGINT)
    assert node.agent.wait_exit(60) == 0
    assert (sorted(node.notes()), node.agent.left_over()) == (["began", "exit", "interrupted"], [])


@pytest.mark.long
@pytest.mark.parametrize("kills", [8, pytest.param(100, marks=pytest.mark.release)])
def test_no_call_runs_twice_and_each_that_is_cut_short_is_reported(start, kills):
    node = start("""
        @user_event("load")
        def load(event):
            note(f"began {event.text} {os.getpid()} {os.getppid()}")
            sum(range(200_000))
            note(f"ended {event.text}")
    """)
    chance, sent, killed = random.Random(34), 0, set()

    def find_new_host():
        began = [line.split() for line in node.notes() if line.startswith("began")]
        return began and began[-1][2] not in killed and began[-1][2:]

    for number in range(kills):
        for _ in range(30):
            node.client.event("load", b"%d" % (sent := sent + 1), coalesce=False)
        host, worker = eventually(find_new_host, 120, "a new host runs", interval_s=chance.uniform(0.001, 0.02))
        killed.add(host)
        os.kill(int(worker if number % 4 == 3 else host), signal.SIGKILL)
        wait_gone(host)
    node.client.event("load", b"last", coalesce=False)
    eventually(lambda: "ended last" in node.notes(), 120, "the queue is empty")
    began = Counter(line.split()[1] for line in node.notes() if line.startswith("began"))
    assert max(began.values()) == 1
    unfinished = sent + 1 - sum(line.startswith("ended") for line in node.notes())

    def count_reports():
        return node.agent.log().count("'load' was interrupted") + node.agent.log().count("'load': signal: killed")

    eventually(lambda: count_reports() >= unfinished, 60, "all are reported")
    assert 0 < unfinished <= count_reports() <= kills
