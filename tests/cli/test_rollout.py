"""`serfmp rollout` with real agents: `a` to `d` have orchestration, and `u` has not."""

import fcntl
import json
import os
import pty
import re
import shlex
import signal
import struct
import termios
from contextlib import suppress

import pytest

from serfmp.client import Client
from serfmp.client.rollouts import RolloutOptions, Rollouts
from tests.harness import Launcher, LoopbackAllocator
from tests.harness.rollouts import Fleet, finish, states

pytestmark = pytest.mark.integration

TAGGED = "-skip=u"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rollouts")
    with LoopbackAllocator() as loopback, Launcher(directory / "agents", loopback) as launch:
        fleet = Fleet(launch, directory / "fleet", profile="lan")
        fleet.add("a", tags={"role": "web"}, extra=[f"-event-handler=query=echo $SERF_QUERY_NAME >> {directory}/all"])
        fleet.add("b", tags={"role": "web"})
        fleet.add("c", tags={"role": "webmail"})
        fleet.add("d")
        fleet.add("u", "untagged")
        fleet.wait_alive()
        yield fleet
        assert not (directory / "all").exists(), "a handler for all queries has run"


def id_of(text):
    return re.search(r"Rollout (\w{8})", text)[1]


def advised(done, purpose):
    """Return the arguments of the command that the output suggests."""
    return shlex.split(re.search(f"^{purpose}.*?: serfmp rollout (.*)", done.stdout + done.stderr, re.MULTILINE)[1])


@pytest.mark.smoke
def test_a_rollout_keeps_order_and_window_and_any_host_shows_it(fleet):
    fleet.hook("v1", 'seq 20000; echo "id $SERF_ROLLOUT_ID"')
    done = fleet.run("u", "deploy", "v1", TAGGED, "-parallel=50%", "-canary=1")
    rollout = id_of(done.stdout)
    assert done.returncode == 0, done
    first, second, *others = re.findall(r"(?m)^\d\d:\d\d:\d\d (\w) starting$", done.stdout)
    assert (first, second in "bc", sorted([second, *others])) == ("a", True, ["b", "c", "d"])
    assert done.stdout.endswith(": 4 ok.\n")
    assert [(line.node, line.is_end) for line in fleet.trace("v1")][:2] == [("a", False), ("a", True)]
    assert fleet.most_at_once("v1") <= 2

    shown = json.loads(fleet.run("c", "-show", rollout, "-format=json").stdout)
    assert [(row["node"], row["state"], row["payload"], row["code"], row["detail"]) for row in shown["nodes"]] == [
        (node, "ok", "v1", 0, "runs v1") for node in "abcd"
    ]
    output = fleet.run("u", "-show", rollout, "-output", "b").stdout
    assert len(output) == 32 * 1024
    assert output.endswith(f"20000\nid {rollout}\nruns v1\n")
    assert re.search(rf"(?m)^{rollout} .* deploy +v1 +ok +4/4 +0 +- +\S+@\S+$", fleet.run("b", "-list").stdout)


def test_exit_code_0_is_success_without_any_output(fleet):
    fleet.hook("quiet", "exit 0")
    assert states(fleet.run("a", "deploy", "quiet", "-tag", "role=web", "-format=json")) == {"a": "ok", "b": "ok"}


@pytest.mark.smoke
def test_a_failure_stops_the_rollout_which_holds_its_name_until_it_is_resumed(fleet):
    fleet.hook("bad", "[ $SERF_SELF_NAME != b ] || { printf 'no \\033[2Jspace\\n'; exit 3; }")
    failed = fleet.run("a", "deploy", "bad", TAGGED)
    assert failed.returncode == 1
    assert re.search(r"b failed after .*: exit status 3: no \\x1b\[2Jspace\n", failed.stdout)
    assert fleet.begun("bad") == ["a", "b"]

    rival = fleet.run("c", "deploy", "rival", TAGGED)
    assert rival.returncode == 2
    assert f"a, b, c, d have not finished rollout {id_of(failed.stdout)} of deploy" in rival.stderr
    assert fleet.begun("rival") == []

    resumed = fleet.run("c", *advised(failed, "Continue"), "-format=json")
    assert (resumed.returncode, states(resumed)) == (0, {"a": "ok", "b": "failed", "c": "ok", "d": "ok"})
    assert fleet.begun("bad") == ["a", "b", "c", "d"]


def test_failures_within_the_budget_do_not_stop_the_rollout(fleet):
    fleet.hook("flaky", "case $SERF_SELF_NAME in a|d) exit 1;; esac")
    done = fleet.run("a", "deploy", "flaky", TAGGED, "-max-failures=1", "-format=json")
    assert (done.returncode, states(done)) == (1, {"a": "failed", "b": "ok", "c": "ok", "d": "failed"})
    assert json.loads(done.stdout)["ended"]


def test_ctrl_c_lets_running_nodes_finish_and_prints_how_to_resume(fleet):
    release = fleet.block("slow")
    command = fleet.spawn("a", "deploy", "slow", "-node=[abc]")
    fleet.wait_begun("slow", "a")
    command.send_signal(signal.SIGINT)
    assert any(line.startswith("Stopping") for line in iter(command.stdout.readline, ""))
    release.touch()
    done = finish(command)
    assert done.returncode == 3
    assert [(line.node, line.is_end) for line in fleet.trace("slow")] == [("a", False), ("a", True)]
    assert fleet.run("u", *advised(done, "Continue")).returncode == 0
    assert fleet.begun("slow") == ["a", "b", "c"]


def test_an_abort_from_another_host_ends_the_rollout_after_the_running_node(fleet):
    release = fleet.block("wrong")
    command = fleet.spawn("a", "deploy", "wrong", TAGGED, "-format=json")
    rollout = id_of(command.stderr.readline())
    fleet.wait_begun("wrong", "a")
    aborted = fleet.run("b", "-abort", rollout, "-format=json")
    assert (aborted.returncode, states(aborted)["a"]) == (0, "running")
    assert "a still runs 'deploy'" in fleet.run("b", "deploy", "early", TAGGED).stderr
    release.touch()
    done = finish(command)
    assert (done.returncode, states(done)) == (1, {"a": "ok", "b": "skipped", "c": "skipped", "d": "skipped"})
    assert "has ended" in fleet.run("b", "-resume", rollout).stderr
    assert fleet.begun("wrong") == ["a"]


def test_a_terminal_gets_a_live_table_that_fits_it(fleet):
    release = fleet.block("live", "b")
    reader, terminal = pty.openpty()
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 6, 60, 0, 0))
    command = fleet.spawn(
        "a",
        "deploy",
        "live",
        TAGGED,
        stdout=terminal,
        env={"TERM": "xterm", "NO_COLOR": "1", "LINES": "", "COLUMNS": ""},
    )
    os.close(terminal)
    screen = ""
    with suppress(OSError), os.fdopen(reader, "rb", buffering=0) as stream:
        while data := stream.read(4096):
            screen += data.decode(errors="replace")
            if re.search(r"b +running.*\n.*c +waiting.*\n.*\[#{6}-{18}\] 1/4", screen):
                release.touch()
    assert finish(command).returncode == 0
    assert max(map(int, re.findall(r"\x1b\[(\d+)A", screen))) < 6
    assert re.findall(r"(?m)^(\w) +ok ", screen.rpartition("\x1b[J")[2]) == ["a", "b", "c", "d"]


@pytest.mark.smoke
def test_a_dry_run_shows_the_plan_and_leaves_no_record(fleet):
    before = sorted(fleet.directory.glob("state-*/rollout-*"))
    plan = json.loads(
        fleet.run("a", "deploy", "dry", TAGGED, "-dry-run", "-skip=b", "-canary=1", "-format=json").stdout
    )
    assert [tuple(row.values()) for row in plan["nodes"]] == [
        (1, "a", True, True),
        (2, "c", False, True),
        (3, "d", False, True),
    ]
    assert sorted(fleet.directory.glob("state-*/rollout-*")) == before


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("deploy", "orchestration, which is not enabled on u"),
        ("deplo -skip=u", "no handler for rollout:deplo (did you mean deploy?)"),
        ("deploy -paralel=2", "did you mean -parallel?"),
        ("deploy -tag role=web -tag role=db", "twice with the same key"),
        ("-resume 0123abcd -parallel=2", "-parallel cannot be used with -resume"),
        ("-show 0123abcd", "No node has a record of rollout 0123abcd"),
        ("-abort=", "Unknown rollout ''"),
    ],
)
def test_a_mistake_gives_exit_code_2(fleet, words, error):
    done = fleet.run("a", *words.split())
    assert done.returncode == 2
    assert error in done.stderr


def test_a_refused_plan_is_json_too(fleet):
    done = fleet.run("a", "deploy", "-tag=role=none", "-format=json")
    result = json.loads(done.stdout)
    assert (done.returncode, result["outcome"], result["problems"]) == (2, "refused", [done.stderr.strip()])


@pytest.mark.smoke
def test_the_client_drives_interrupts_and_resumes_a_rollout(fleet):
    def on_progress(report):
        if report.nodes["a"].state == "starting" and not interrupted:
            interrupted.append(True)
            rollouts.interrupt()

    interrupted = []
    with Client(str(fleet.agents["b"].options.rpc)) as client:
        rollouts = Rollouts(client, on_progress=on_progress)
        plan = rollouts.plan("deploy", "py", RolloutOptions(tags={"role": "web"}))
        first = rollouts.run(plan)
        assert (first.outcome, first.counts) == ("interrupted", {"ok": 1, "waiting": 1})
        assert rollouts.list()[-1].held_by == ("a", "b")
        assert rollouts.resume(plan.task.id).outcome == "ok"
        assert rollouts.output(plan.task.id, "b") == b"runs py\n"


def test_the_start_of_a_target_costs_other_members_no_gossip(fleet):
    address, times = str(fleet.agents["u"].options.rpc), {}
    with Client(address) as client, Client(address) as observer:
        queries = observer.stream("query:clock")

        def read_clock(report):
            for node, status in report.nodes.items():
                if status.state == "starting" and node not in times:
                    observer.query("clock", nodes=["u"], timeout_s=30)
                    times[node] = queries.next_event(30).ltime

        rollouts = Rollouts(client, on_progress=read_clock)
        assert rollouts.run(rollouts.plan("deploy", "direct", RolloutOptions(nodes=["[abc]"]))).outcome == "ok"
    # Each gossiped query takes a Lamport time. On a busy host, one target may be silent for long enough to get one.
    assert 1 in {times["b"] - times["a"], times["c"] - times["b"]}, times
