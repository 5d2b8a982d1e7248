"""What only a real kernel shows. `web1` of the tutorial is an emulated machine, and `lb` a host in namespaces.

Both start with the previous release. All tests share them, after the tutorial's upgrade to this checkout.
"""

# ruff: noqa: T201  pytest shows the printed commands and logs if a test fails

import hashlib
import json
import re
from contextlib import contextmanager
from pathlib import Path

import pytest

from serfmp import __version__
from serfmp.detector.snapshot import SYNC
from tests.harness.debian import debian_package, find_previous_release, install_package, released_package
from tests.harness.hosts import hosts
from tests.harness.machine import DEADLINE_S, MEMORY_MIB, machine
from tests.harness.numbered_events import NUMBERS
from tests.harness.programs import require
from tests.harness.tutorial import READING, read_sections
from tests.harness.waiting import eventually, let_pass
from tests.manual.pages import ROOT
from tests.packaging.pages import find_block

pytestmark = [
    pytest.mark.real_kernel,
    pytest.mark.release,
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.linux,
    pytest.mark.timeout(1800),  # the first test also builds the image, and upgrades
]

PYTHON = "/usr/lib/serfmp/bin/python"
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
AGENT_PIDS = "pgrep --uid serfmp --full '^serfmp: |serfmp agent'"

STORED_STATE = f"{PYTHON} stored_state.py"
OLD_NUMBER, OLD_KINDS = 500, "value tag registration"
"""What the previous release stores. Only the value could come back from `lb`."""

RESET = "user:reset=touch /run/serfmp/reset"

SETTINGS_OF_LB = """event_handlers = ["member-leave,member-failed=echo $SERF_EVENT >>/var/lib/serfmp/departures"]"""
SETTINGS_OF_WEB1 = 'tags_file = "/var/lib/serfmp/tags.json"'


def wait_until(condition, what):
    return eventually(condition, DEADLINE_S, what, interval_s=1, is_patient=True)


def follow(title, *booted):
    """Run the commands of a section of the tutorial that change something on these hosts."""
    for block in read_sections()[title]:
        for host in booted:
            if host.name in block.hosts and not block.commands.startswith(READING):
                print(f"{host.name}$ {block.commands}{host.run(block.commands, timeout_s=DEADLINE_S)}")


def is_serving(lb):
    return re.search(r"web1 .* passing", lb.attempt("serfmp services web").stdout)


def take_departures(lb):
    """Return the events by which `lb` has seen a member go since the last call."""
    return lb.run("cd /var/lib/serfmp; if [ -e departures ]; then cat departures; rm departures; fi").split()


@contextmanager
def printing_logs(lb, web1):
    try:
        yield
    finally:
        print(f"Console of web1:\n{web1.read_console()}")
        print("Journal of lb:\n" + lb.run("journalctl --unit='serfmp*' --cursor-file=journal-cursor"))


@pytest.fixture(scope="module")
def old_cluster(tmp_path_factory):
    """Provide `lb` and `web1` with the previous release."""
    require("pkaction")
    package = released_package(find_previous_release())
    with (
        hosts("lb") as (lb,),
        machine(lb.switch, package, tmp_path_factory.mktemp("machine")) as web1,
    ):
        with printing_logs(lb, web1):
            install_package(lb, package)
            lb.write("/etc/serfmp/test.toml", SETTINGS_OF_LB)
            web1.write("/etc/serfmp/test.toml", SETTINGS_OF_WEB1)
            init = "serfmp init -orchestration"
            lb.run(f"{init} -profile=wan")  # the machine answers probes late
            key = lb.run("cat /var/lib/serfmp/keyring.json")
            web1.run(f"{init} -registration -join={lb.address} -key-file=-", stdin=key)
            follow("Run a service", web1)
            wait_until(lambda: is_serving(lb), "web1 serves")
            web1.write("stored_state.py", Path(__file__).with_name("stored_state.py").read_text())
            web1.run(f"{STORED_STATE} set {OLD_NUMBER} {OLD_KINDS}")
        yield lb, web1


@pytest.fixture(scope="module")
def upgraded_cluster(old_cluster):
    """Provide both hosts after a rollout has installed the package of this checkout."""
    with printing_logs(*old_cluster):
        for host in old_cluster:
            host.write("/root/serfmp.deb", debian_package().read_bytes())
        follow("Upgrade serfmp", *old_cluster)
    return old_cluster


@pytest.fixture
def cluster(upgraded_cluster):
    """Provide both hosts while `web1` serves, and print their logs of the test."""
    lb, web1 = upgraded_cluster
    with printing_logs(lb, web1):
        wait_until(lambda: is_serving(lb), "web1 serves")
        yield lb, web1


def test_a_rollout_upgrades_the_previous_release_to_this_checkout(cluster):
    lb, web1 = cluster
    sources = {path.relative_to(ROOT): path.read_bytes() for path in ROOT.glob("serfmp/**/*.py")}
    sums = "".join(f"{hashlib.md5(content).hexdigest()}  {path}\n" for path, content in sources.items())
    web1.run("cd /usr/lib/serfmp/lib/python3*/site-packages; md5sum --check --quiet", stdin=sums)

    # Until a release, both packages have one version. But an old process would still map files that dpkg has replaced.
    mapped = web1.run(f"for pid in $({AGENT_PIDS}); do grep /usr/lib/serfmp/ /proc/$pid/maps; done").splitlines()
    assert mapped
    assert [line for line in mapped if line.endswith("(deleted)")] == []
    assert f"version = {__version__}\n" in web1.run("serfmp info")
    assert "member-leave" not in take_departures(lb)
    assert json.loads(web1.run(f"{STORED_STATE} read {OLD_KINDS}")) == dict.fromkeys(OLD_KINDS.split(), OLD_NUMBER)


def list_oom_kills(web1):
    """Return the kind of shortage and the control group of the victim, for each kill since the last call."""
    return re.findall(r"oom-kill:constraint=(\w+),.*,task_memcg=([^,]+),", web1.run("dmesg --read-clear"))


def ask(lb, query):
    return lb.run(f"serfmp query -no-ack -node=web1 -timeout=100s {query}")


def test_the_memory_limit_of_the_guide_ends_a_greedy_program_and_spares_the_agent(cluster):
    lb, web1 = cluster
    # After an OOM kill, systemd stops the scope. Without the trap, its SIGTERM would race the echo.
    program = (
        "#!/bin/sh\ntrap '' TERM\n"
        'read -r size\ndd if=/dev/zero of=/dev/null bs="$size" count=1 status=none\necho "$(id -un): $?"\n'
    )
    web1.write("/usr/local/bin/report", program, 0o755)
    recipe = find_block("guides/safe-scripts.md", "cat > /etc/serfmp/tasks/report")
    web1.run(recipe.replace(" id -un\n", " /usr/local/bin/report\n"))
    web1.run("dmesg --clear")
    agent = web1.run(AGENT_PIDS)

    assert "nobody: 0" in ask(lb, "report 200M")
    assert list_oom_kills(web1) == []

    assert "nobody: 137" in ask(lb, "report 300M")
    ((shortage, victim),) = list_oom_kills(web1)
    assert (shortage, Path(victim).suffix) == ("CONSTRAINT_MEMCG", ".scope")
    assert web1.run(AGENT_PIDS) == agent


def test_the_oom_killer_takes_a_handler_before_a_larger_application(cluster):
    lb, web1 = cluster
    # With half of all memory, the database stays the largest process. So only the handler's score can save it.
    half = MEMORY_MIB // 2 << 20
    handler = f"query:greedy=exec dd if=/dev/zero of=/dev/null bs={half * 3 // 2} count=1"
    web1.write("/etc/serfmp/greedy.toml", f'event_handlers = ["{handler}"]')
    web1.run("systemctl reload serfmp; dmesg --clear")
    agent = web1.run(AGENT_PIDS)
    web1.run(f"systemd-run --collect --unit=database sh -c 'dd if=/dev/zero bs={half} count=1 | sleep infinity'")
    try:
        usage = "cat /sys/fs/cgroup/system.slice/database.service/memory.current"
        wait_until(lambda: int(web1.run(usage)) >= half, "the database has its memory")
        lb.run("serfmp query -node=web1 -timeout=1s greedy")
        kills = wait_until(lambda: list_oom_kills(web1), "the kernel kills a process")
        assert kills == [("CONSTRAINT_NONE", "/system.slice/serfmp.service")]
        wait_until(lambda: web1.attempt("pgrep --uid serfmp --exact dd").returncode, "the handler has ended")
        assert int(web1.run(usage)) >= half
        assert web1.run(AGENT_PIDS) == agent
    finally:
        web1.attempt("systemctl stop database")


def test_a_rollout_reboots_the_kernel_and_the_host_leaves_before_its_network_stops(cluster):
    lb, web1 = cluster
    before = web1.run(BOOT_ID)
    take_departures(lb)
    print(web1.read_console())
    follow("Reboot the servers", lb)
    assert web1.run(BOOT_ID) != before
    assert "member-leave" in take_departures(lb)
    # Without this order, only the first packet of the leave may get out.
    print(console := web1.read_console())
    assert "Stopped serfmp.service" in console[: console.index("Stopping networking.service")]
    wait_until(lambda: is_serving(lb), "web1 serves again")


@pytest.mark.parametrize(
    ("first", "kinds"),
    [(1000, ["value"]), (2000, ["tag"]), (3000, ["key"]), (4000, ["value", "tag", "key", "drain", "registration"])],
    ids=["value", "tag", "key", "all at once"],
)
def test_a_power_cut_during_writes_loses_nothing_that_was_acknowledged(cluster, first, kinds):
    """Only a single writer shows a missing fsync, because that of another file also saves earlier changes.

    The cut follows an acknowledgment. With several writers, it finds the others in the middle of a change.
    """
    lb, web1 = cluster
    acknowledged = dict.fromkeys(kinds, 0)
    with web1.running(f"{STORED_STATE} write {first} {' '.join(kinds)}") as output:
        while min(acknowledged.values()) < first + 2:
            line = output.readline().decode()
            assert re.fullmatch(r"\w+ \d+\n", line), line + output.read().decode()
            kind, number = line.split()
            acknowledged[kind] = int(number)
        web1.cut_power()

    lb.lose_link()  # or it would bring the value back
    try:
        web1.power_on()
        assert web1.attempt(f"test -s unsaved-{kind}-{number}").returncode, "the cut must lose a file without fsync"
        stored = json.loads(web1.run(f"{STORED_STATE} read {' '.join(kinds)}"))
        print(f"acknowledged: {acknowledged}\nstored: {stored}")
        assert [kind for kind in kinds if stored[kind] < acknowledged[kind]] == []
        assert web1.run("find /var/lib/serfmp/ -name '*.damaged'") == ""
    finally:
        lb.reconnect()
        web1.attempt(f"serfmp undrain; serfmp join {lb.address}")
    wait_until(lambda: is_serving(lb), "web1 serves again")


def test_a_power_cut_loses_no_event_that_peers_hold_and_a_handler_that_resets_its_host_runs_once(cluster):
    lb, web1 = cluster
    # Without a sync, as a watchdog would. QEMU then boots again on its own.
    web1.write(
        "/etc/serfmp/events.toml", f'event_handlers = ["user:numbered=cat >> {NUMBERS}; sync {NUMBERS}", "{RESET}"]'
    )
    web1.write("/etc/systemd/system/reset.service", "[Service]\nExecStart=sh -c 'echo b >/proc/sysrq-trigger'\n")
    web1.write(
        "/etc/systemd/system/reset.path", "[Path]\nPathExists=/run/serfmp/reset\n[Install]\nWantedBy=paths.target\n"
    )
    web1.run("systemctl enable --now reset.path; systemctl reload serfmp")
    wait_until(lambda: web1.run("grep -l numbered /var/lib/serfmp/*.backlog/* || true"), "the handler has a mark")
    web1.run("sync")

    def await_numbers(last):
        def read():
            return web1.attempt(f"cat {NUMBERS}").stdout.split()

        eventually(lambda: str(last) in read(), DEADLINE_S, f"{last} has run", ignoring=(OSError,), interval_s=1)
        assert read() == [str(number) for number in range(last + 1)]

    web1.cut_power()
    lb.run("for number in 0 1 2; do serfmp event numbered $number; done")
    web1.power_on()
    await_numbers(2)

    let_pass(3 * SYNC)  # an event within that time of another one can run twice
    web1.read_console()
    lb.run("serfmp event reset now")
    console = []
    wait_until(lambda: console.append(web1.read_console()) or "sysrq: Resetting" in "".join(console), "web1 resets")
    lb.run("serfmp event numbered 3")
    await_numbers(3)
    wait_until(lambda: is_serving(lb), "web1 serves again")
    assert ("".join(console) + web1.read_console()).count("sysrq: Resetting") == 1
    assert {one["dropped"] for one in json.loads(web1.run("serfmp handlers -format=json"))["handlers"]} == {0}
