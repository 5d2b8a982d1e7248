"""When hosts start and are replaced, what ends with them, and what they share."""

import json
import re
import sys

import pytest

from tests.handlers.node import HEAD, is_running, wait_gone
from tests.harness import eventually, holds_throughout

pytestmark = pytest.mark.integration


def test_a_retry_and_a_call_after_three_failures_get_a_new_host(start):
    node = start("""
        @user_event("retried", retries=2, backoff=0)
        def retried(event):
            note(os.getpid())
            assert event.attempt == 3

        @query("flaky")
        def flaky(event):
            note(os.getpid())
            assert event.payload
            return event.payload
    """)
    node.client.event("retried", coalesce=False)
    eventually(lambda: len(node.notes()) == 3, 60, "all attempts have run")
    assert len(set(node.notes())) == 3
    for payload in (b"", b"", b"well", b"", b"", b"", b""):
        node.ask("flaky", payload)
    hosts = node.notes()[3:]
    assert hosts[:6] == [hosts[0]] * 6
    assert hosts[6] != hosts[0]


def test_hooks_run_around_hosts_and_calls_but_not_in_the_trial_import(start, tmp_path):
    (tmp_path / "hooked.py").write_text(
        "from ops import note\n"
        "from serfmp.handlers import *\n"
        "@host_start\n"
        "async def started(): note('start')\n"
        "@host_end\n"
        "def ended(): note('end'); __import__('logging').warning('goodbye')\n"
        "@around_call\n"
        "async def inner(event):\n"
        "    note('inner'); yield\n"
        "@around_call\n"
        "def outer(event):\n"
        "    note(f'before {event.name}')\n"
        "    try: yield\n"
        "    except KeyError: note('failed'); raise\n"
        "    else: note('after')\n"
        "def work(event): note({b'': 'call'}[event.payload])\n"
    )
    handler = {"name": "work", "on": ["user"], "python": f"{tmp_path}/hooked.py:work", "max_runs": 2}
    node = start("", {"event_handlers": [handler]})
    assert [node.run("work", "user:e", payload).error for payload in (b"", b"x")] == ["", "raised KeyError"]
    node.agent.wait_log("[WARN] agent: Handler 'work': root: goodbye", 60)
    assert node.notes() == ["start", "before e", "inner", "call", "after", "before e", "inner", "failed", "end"]


def test_the_import_has_its_own_limit_and_hosts_of_queries_start_early(start, gate, tmp_path):
    text = """
        @query("early", timeout=1)
        def early(event):
            return "answered"

        @user_event(timeout=1)
        def late(event):
            pass

        @host_start
        def warm():
            note(sys.orig_argv[-1])
            wait_for_gate()
    """
    check = {"python": f"{tmp_path}/ops.py:pid", "timeout": 1, "every": 0.2, "fall": 1}
    node = start(text, {"import_timeout": "4s", "services": [{"name": "db", "port": 1, "check": check}]})
    eventually(lambda: "early" in node.notes(), 60, "a host has started without a query")
    assert "late" not in node.notes()
    result = node.run("late")
    assert result.error == "the import timed out after 4 s; raise import_timeout"
    assert b"in wait_for_gate" in result.output
    node.agent.wait_log("Service 'db' is failing: the import timed out after 4 s", 60)
    gate.close()
    assert (node.ask("early"), node.run("late").error) == (b"answered", "")
    node.agent.wait_log("Service 'db' is passing", 60)


PROGRAMS = r"""
    def leave(line):
        note(subprocess.getoutput(f"{line} > /dev/null 2>&1 & echo $!"))

    @user_event(timeout=2, grace=3)
    def work(event):
        exec(event.text)
"""

CLEANS_UP = "trap 'head -c 200000 /dev/zero && touch {}/cleaned; exit' TERM; sleep 600 & wait"
"""Its output exceeds a pipe, so it can only clean up while the function goes on reading."""


@pytest.mark.smoke
def test_a_timeout_ends_the_programs_of_its_call_gently_and_the_host_ends_the_rest(start, tmp_path):
    node = start(PROGRAMS)
    (tmp_path / "job").write_text(CLEANS_UP.format(tmp_path))
    stubborn = "leave(\"trap '' TERM; sleep 600\")"
    node.run("work", "user:e", f"note(os.getpid()); leave('sleep 600'); {stubborn}".encode())
    code = f"{stubborn}; subprocess.run(['sh', HERE / 'job'], capture_output=True); note('went on')"
    assert node.run("work", "user:e", code.encode()).error == "time limit exceeded (raised Interrupted)"
    assert (tmp_path / "cleaned").exists()
    node.run("work", "user:e", b"leave('sleep 600')")
    host, *earlier, own, later = node.notes()
    wait_gone(own)
    assert all(map(is_running, [host, *earlier, later]))
    assert node.client.reload().ok
    for pid in (host, *earlier, later):
        wait_gone(pid)


def test_a_process_pool_serves_several_calls_and_ends_with_its_host(start):
    node = start("""
        from concurrent.futures import ProcessPoolExecutor
        from multiprocessing import get_context

        def square(number):
            logging.warning("squaring %d", number)
            return os.getpid(), number * number

        @host_start
        def open_pool():
            global pool
            pool = ProcessPoolExecutor(1, get_context("fork"))

        @query("square", max_runs=2)
        def handle(event):
            return "%d %d" % pool.submit(square, int(event.text)).result()
    """)
    (first, nine), (second, sixteen), (third, _) = (node.ask("square", b"%d" % n).split() for n in (3, 4, 5))
    assert (nine, sixteen) == (b"9", b"16")
    assert first == second != third
    wait_gone(first)
    node.agent.wait_log("[WARN] agent: Handler 'handle': root: squaring 4", 60)


def test_the_loop_runs_between_calls_without_the_work_of_a_failed_call(start, tmp_path):
    node = start("""
        from asyncio import sleep

        async def step(name):
            try:
                while not (HERE / "go").exists():
                    await sleep(0.01)
                note(name)
            except asyncio.CancelledError:
                await sleep(0.01)
                note(f"cancelled {name}")

        async def nested():
            await asyncio.create_task(step("failed"))

        async def fail():
            await sleep(0.01)
            raise KeyError

        @query("work", timeout=3)
        async def work(event):
            global kept
            names = [member.name for member in await event.async_client.members()]
            if event.text == "leave":
                kept = asyncio.create_task(step("kept"))
            elif event.text == "fail":
                globals()["timer"] = asyncio.get_running_loop().call_later(600, note, "timer")
                await asyncio.gather(nested(), fail())
            elif event.text == "hang":
                await asyncio.create_task(step("hung"))
            elif event.text == "thread":
                begun = threading.Event()
                stuck = asyncio.create_task(asyncio.to_thread(lambda: (begun.set(), threading.Event().wait())))
                while not begun.is_set():  # a thread that has not begun can be cancelled
                    await sleep(0.01)
                await asyncio.gather(stuck, fail())
            return f"{os.getpid()} {names} {'timer' in globals() and timer.cancelled()}"
    """)
    assert node.ask("work", b"fail") == b"raised KeyError"
    before = node.ask("work", b"leave")
    assert before.endswith(b"['a'] True")
    assert node.ask("work", b"hang").startswith(b"time limit exceeded")
    (tmp_path / "go").touch()
    eventually(lambda: "kept" in node.notes(), 60, "the task goes on without a call")
    assert (node.notes(), node.ask("work")) == (["cancelled failed", "cancelled hung", "kept"], before)
    assert node.ask("work", b"thread") == b"raised KeyError"
    assert node.ask("work").split()[0] != before.split()[0]


def test_handlers_with_a_shared_host_see_the_same_variables_and_a_check_does_not_wait(start, gate, tmp_path):
    text = """
        seen = []

        @user_event("store", order="none")
        def store(event):
            seen.append(event.text)
            note(event.text)
            wait_for_gate()

        @member_join
        def joined(event):
            seen.append("joined")
            note("joined")

        @query("seen")
        async def show(event):
            return " ".join(seen)

        def healthy(check):
            return (HERE / "up").exists()
    """
    service = {"name": "db", "port": 1, "check": {"python": f"{tmp_path}/./ops.py:healthy", "every": 0.1}}
    module = {"module": f"{tmp_path}/ops.py", "shared_host": True}
    node = start(text, {"handlers": [module], "services": [service], "workers": 3})
    eventually(node.notes, 60, "the node has joined")
    node.client.event("store", b"v1", coalesce=False)
    eventually(lambda: "v1" in node.notes(), 60, "the call runs")
    answers = node.client.query("seen", timeout_s=60)
    (tmp_path / "up").touch()
    node.agent.wait_log("Service 'db' is passing", 60)
    gate.close()
    assert next(iter(answers)).payload == b"joined v1"


def test_a_queued_event_follows_its_name_into_the_linked_release(launch, start, gate, tmp_path):
    for release, function in (("old", "first"), ("new", "second")):
        (tmp_path / release).mkdir()
        body = f"note('began'); wait_for_gate(); print('{release}', os.path.basename(os.getcwd()))"
        head = HEAD.replace("Path(__file__).parent", f"Path('{tmp_path}')")
        (tmp_path / release / "jobs.py").write_text(f"{head}\n@user_event(name='job')\ndef {function}(event): {body}")
    link = tmp_path / "current"
    link.symlink_to("old")
    node = start("", {"handlers": ["jobs.py"]}, prefix=["sh", "-c", f'cd {link} && exec "$@"', "sh"])
    numbers = [node.client.run_handler("job")[0] for _ in range(2)]
    eventually(node.notes, 60, "the first call runs")
    link.unlink()
    link.symlink_to("new")
    assert f"Reloaded: Python module imported: jobs.py (from {tmp_path}/new)" in node.client.reload().lines
    gate.close()
    assert [node.result("job", number).output for number in numbers] == [b"old old\n", b"new new\n"]
    (tmp_path / "old/jobs.py").unlink()
    (tmp_path / "old").rmdir()
    assert node.client.reload().ok
    assert node.run("job").output == b"new new\n"


def test_records_reach_the_log_however_logging_is_configured(start, tmp_path):
    quiet = {"handlers": ["null"], "propagate": False, "level": "DEBUG"}
    configuration = {"version": 1, "handlers": {"null": {"class": "logging.NullHandler"}}, "loggers": {"app": quiet}}
    node = start(f"""
        import json, logging.config
        log = logging.getLogger(__name__)
        logging.config.dictConfig(json.loads({json.dumps(configuration)!r}))

        @user_event
        def talks(event):
            log.info("of the module")
            logging.getLogger("httpx").info("HTTP Request: POST https://example.com/secret-hook")
            logging.getLogger("app.db").error("x" * 100_000 + "y")
            logging.getLogger("app").warning("%d", "no number")
            exec("def library(n): return library(n - 1) if n else {{}}['k' * 600]\\nlibrary(2)", {{}})
    """)
    node.run("talks")
    node.agent.wait_log("Raised through", 60)
    log = node.agent.log()
    assert "[INFO] agent: Handler 'talks': ops: of the module" in log
    assert "secret-hook" not in log
    assert re.search(r"\[ERR\] agent: Handler 'talks': app.db: x+ \.\.\. x+y", log)
    assert re.search(r"\[WARN\] agent: Handler 'talks': app: .*ops.py:\d+: the arguments do not match", log)
    assert re.search(r'Raised through File ".*ops.py", line \d+, in talks', log)


def test_users_files_do_not_replace_what_a_host_needs(start, tmp_path):
    (tmp_path / "lib").mkdir()
    for name in ("queue", "msgpack", "lib/msgspec", "lib/csv"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    (tmp_path / "lib/psutil.py").write_text("WORD = 'own'")
    text = """
        import csv, psutil

        @query("ask")
        async def ask(event):
            members = await event.async_client.members()
            return await asyncio.to_thread(lambda: f"{members[0].name} {psutil.WORD}")
    """
    node = start(text, {"handlers": [{"module": f"{tmp_path}/ops.py", "path": [f"{tmp_path}/lib"]}]})
    assert node.ask("ask") == b"a own"


def test_each_thread_and_each_event_loop_of_a_handler_gets_a_client_that_works(start):
    node = start("""
        @query("ask")
        def ask(event):
            clients, all_connected = [], threading.Barrier(3)

            def in_thread():
                clients.append(event.client)
                all_connected.wait()

            async def in_loop():
                return (await event.async_client.members())[0].name

            for _ in range(2):
                threading.Thread(target=in_thread).start()
            in_thread()
            names = [client.members()[0].name for client in set(clients)]
            names += [asyncio.run(in_loop()) for _ in range(2)]
            names += [asyncio.run(event.async_client.members())[0].name for _ in range(2)]
            return "".join(names)
    """)
    assert [node.ask("ask"), node.ask("ask")] == [b"a" * 7] * 2


def test_a_connection_that_the_import_has_opened_on_its_event_loop_works_in_calls(start):
    node = start("""
        import socket

        ours, theirs = socket.socketpair()
        asyncio.set_event_loop(asyncio.new_event_loop())
        reader, writer = asyncio.get_event_loop().run_until_complete(asyncio.open_connection(sock=ours))

        @query("ask")
        async def ask(event):
            theirs.send(b"hello")
            return await reader.read(5)
    """)
    assert node.ask("ask") == b"hello"


def test_spare_hosts_exit_when_idle_unless_they_have_work_or_answer_queries(start, gate, tmp_path):
    node = start("""
        @query("status", concurrency=2)
        def status(event):
            (HERE / f"asked-{os.getpid()}").touch()
            wait_for_gate()

        @user_event("job", order="none", concurrency=5)
        def job(event):
            if event.payload == b"program":
                subprocess.Popen(["sleep", "600"])
            elif event.payload == b"thread":
                threading.Thread(target=threading.Event().wait, args=(600,)).start()
            note(os.getpid())
            wait_for_gate()
    """)
    for _ in range(2):
        node.client.query("status", timeout_s=60)
    eventually(lambda: len(list(tmp_path.rglob("asked-*"))) == 2, 60, "each query has a host of its own")
    answering = [int(path.name.removeprefix("asked-")) for path in tmp_path.rglob("asked-*")]
    # The idle hosts come last, so that the others would have exited by the time that they do.
    for count, payload in enumerate((b"", b"program", b"thread", b"", b""), 1):
        node.client.event("job", payload, coalesce=False)
        eventually(lambda: len(node.notes()) == count, 60, "the call has a host of its own")  # noqa: B023
    gate.close()
    eventually(lambda: not any(map(is_running, node.notes()[3:])), 90, "the spare hosts have exited", interval_s=0.5)
    assert node.run("job").error == ""
    assert node.notes()[5] == node.notes()[0]
    # A retired host would wait two seconds for its thread.
    holds_throughout(lambda: all(map(is_running, node.notes()[:3] + answering)), 4, "the other hosts stay")


@pytest.mark.linux
def test_a_stopped_call_ends_a_program_that_a_thread_started_in_a_session_of_its_own(start):
    node = start("""
        def step():
            note(subprocess.Popen(["sleep", "600"], start_new_session=True).pid)
            threading.Event().wait(600)  # if the thread ended, the main thread would adopt its child

        @user_event("job", grace="100ms")
        def job(event):
            threading.Thread(target=step, daemon=True).start()
            threading.Event().wait(600)
    """)
    node.client.event("job")
    (pid,) = eventually(node.notes, 60, "the step has begun")
    node.client.cancel_handler("job")
    wait_gone(pid)


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at the definition")
def test_annotations_may_use_names_that_only_a_type_checker_imports(start):
    node = start("""
        @around_call
        def wrap(event) -> Iterator[None]:
            yield

        @query("ask")
        def ask(event: events.Query) -> Reply | None:
            return "answered"
    """)
    assert node.ask("ask") == b"answered"


def test_terminate_ends_a_forked_process_that_has_just_started_or_runs_c_code(start):
    node = start("""
        from multiprocessing import get_context

        def compute(began):
            began.set()
            sum(range(10**10))

        @query("ask")
        def ask(event):
            context, codes = get_context("fork"), []
            for waits in (False, True):
                began = context.Event()
                process = context.Process(target=compute, args=(began,))
                process.start()
                if waits:
                    began.wait(20)
                process.terminate()
                process.join(10)
                codes.append(process.exitcode)
                process.kill()
            return f"{codes} {signal.pthread_sigmask(signal.SIG_BLOCK, ())}"
    """)
    assert node.ask("ask") == b"[-15, -15] set()"


def test_a_stopped_call_ends_its_process_although_an_earlier_call_started_the_fork_server(start):
    node = start("""
        from multiprocessing import get_context

        def step(seconds):
            note(os.getpid())
            threading.Event().wait(seconds)

        @user_event("job", grace=600)
        def job(event):
            process = get_context("forkserver").Process(target=step, args=(int(event.text),))
            process.start()
            process.join()
    """)
    assert node.run("job", "user:job", b"0").error == ""
    node.client.event("job", b"600")
    (pid,) = eventually(lambda: node.notes()[1:], 60, "the step has begun")
    node.client.cancel_handler("job")
    wait_gone(pid)


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_call_gets_a_working_pool_after_a_stopped_call_added_a_worker(start, method):
    node = start(f"""
        from concurrent.futures import ProcessPoolExecutor
        from multiprocessing import get_context

        def step(seconds):
            note(os.getpid())
            threading.Event().wait(seconds)

        @host_start
        def open_pool():
            global pool
            pool = ProcessPoolExecutor(2, get_context("{method}"))

        @user_event("job")
        def job(event):
            list(pool.map(step, map(int, event.text.split())))
    """)
    assert node.run("job", "user:job", b"0").error == ""
    node.client.event("job", b"600 600")
    eventually(lambda: len(node.notes()) == 3, 60, "both steps have begun")
    node.client.cancel_handler("job")
    assert node.run("job", "user:job", b"0").error == ""


def test_an_asyncio_subprocess_of_a_stopped_call_gets_its_grace(start, tmp_path):
    cleanup = "sleep 1; echo cleaning; echo cleaned >> notes; exit 1"
    (tmp_path / "job").write_text(f"trap '{cleanup}' TERM; (echo began >> notes; exec sleep 600) & wait")
    node = start("""
        @user_event("job", grace=60)
        async def job(event):
            process = await asyncio.create_subprocess_exec("sh", "job", cwd=HERE, stdout=subprocess.PIPE)
            note("began")
            await process.communicate()
    """)
    number, _ = node.client.run_handler("job")
    eventually(lambda: len(node.notes()) == 2, 60, "the job has begun")
    node.client.cancel_handler("job")
    assert node.result("job", number).error == "cancelled"
    assert node.notes()[2:] == ["cleaned"]


def test_a_call_waits_for_a_slow_worker_although_its_loop_makes_descriptors_non_blocking(start):
    node = start("""
        class LikeUvloop(asyncio.SelectorEventLoop):
            def add_reader(self, descriptor, *arguments):
                os.set_blocking(descriptor, False)
                super().add_reader(descriptor, *arguments)

        asyncio.set_event_loop(LikeUvloop())

        @query("talk")
        async def talk(event):
            worker = os.getppid()
            os.kill(worker, signal.SIGSTOP)
            threading.Timer(1, os.kill, (worker, signal.SIGCONT)).start()
            for number in range(int(event.text)):
                logging.info("record %d", number)
            return "done"
    """)
    assert [node.ask("talk", b"0"), node.ask("talk", b"1000")] == [b"done"] * 2
