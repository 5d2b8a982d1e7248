"""Each fault of the state directory gives a clear error, loses nothing that was confirmed, and delays no ack."""

import contextlib
import shutil

import pytest

from serfmp.client import AgentError, Client
from serfmp.process.state_files import read_state, write_state
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.disks import MountError, freezable_disk, small_disk

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


def start(launch, directory, name="one", **options):
    flags = ["-orchestration", f"-state-dir={directory}"]
    return launch.serfmp(
        name, extra=flags, handlers=[f"query:deploy=echo ran >> {options.pop('runs', '/dev/null')}"], **options
    )


def connect(agent):
    return Client(str(agent.options.rpc))


def stored(agent):
    """Return the values, and whether the node is drained."""
    with connect(agent) as client:
        return {entry.key: entry.value for entry in client.list_values()}, "drain" in agent.members()[agent.node].tags


def store(agent):
    with connect(agent) as client:
        client.set_value("confirmed", b"1")
        client.drain("kernel")


def wait_stored(agent, expected):
    def has_state():
        with contextlib.suppress(AgentError):
            values, is_drained = stored(agent)
            return is_drained and expected.items() <= values.items()

    eventually(has_state, DEADLINE_S, f"{expected} and the drain")


def test_a_second_agent_is_refused_until_the_first_is_killed(launch, tmp_path):
    first = start(launch, tmp_path / "state")
    store(first)
    (tmp_path / "link").symlink_to("state")
    second = start(launch, tmp_path / "link", "two", wait=False)
    assert second.wait_exit(DEADLINE_S) == 1
    assert f"state directory '{tmp_path}/link': another agent is using it" in second.log()
    first.kill()
    wait_stored(start(launch, tmp_path / "state"), {"confirmed": b"1"})


@pytest.mark.parametrize(
    ("prepare", "error"),
    [
        (lambda path: path.touch(), "Not a directory; choose another with -state-dir"),
        (lambda path: path.mkdir() or path.chmod(0o777), "can be written by other users (mode 0777); to fix this"),
    ],
    ids=["file", "public"],
)
def test_a_directory_that_cannot_be_used_is_named_by_the_check_and_ends_the_start(launch, tmp_path, prepare, error):
    prepare(tmp_path / "state")
    agent = start(launch, tmp_path / "state", wait=False)
    assert agent.wait_exit(DEADLINE_S) == 1
    assert error in agent.log()
    assert (
        "Warning: state directory: "
        in run_command(agent, "agent", "-check", *agent.options.flags(), *agent.options.extra).stdout
    )


def test_damaged_files_are_set_aside_and_values_return_from_another_member(launch, tmp_path):
    other = start(launch, tmp_path / "other", "other")
    agent = start(launch, tmp_path / "state", join=[other])
    store(agent)
    eventually(lambda: stored(other)[0], DEADLINE_S, "the other member has the value")
    agent.kill()
    files = [file for file in (tmp_path / "state").iterdir() if "." not in file.name]
    assert len(files) >= 2
    for file in files:
        file.write_bytes(file.read_bytes()[:-1])
    again = start(launch, tmp_path / "state", join=[other], bind=agent.bind)
    for file in files:
        again.wait_log(f"{file} is corrupt; renamed it to {file.name}.damaged", DEADLINE_S)
    eventually(lambda: stored(again) == ({"confirmed": b"1"}, False), DEADLINE_S, "the value is back")


def test_a_file_of_a_newer_version_ends_the_start_and_stays(launch, tmp_path):
    file = str(tmp_path / "state" / "values")
    write_state(file, 99, b"newer")
    agent = start(launch, tmp_path / "state", wait=False)
    assert agent.wait_exit(DEADLINE_S) == 1
    assert f"{file} has format 99" in agent.log()
    assert read_state(file, 99) == b"newer"


def test_a_removed_directory_is_created_again(launch, tmp_path):
    agent = start(launch, tmp_path / "state")
    shutil.rmtree(tmp_path / "state")
    store(agent)
    agent.kill()
    wait_stored(start(launch, tmp_path / "state"), {"confirmed": b"1"})


@pytest.mark.long
@pytest.mark.root
@pytest.mark.parametrize(
    ("mount", "begin", "end", "reason"),
    [
        (small_disk, lambda disk: disk.fill(), lambda disk: disk.free(), "no space left on device"),
        (freezable_disk, lambda disk: disk.freeze(), lambda disk: disk.thaw(), "disk"),
        (small_disk, lambda disk: disk.remount("ro"), lambda disk: disk.remount("rw"), "read-only file system"),
    ],
    ids=["full", "frozen", "read-only"],
)
def test_a_disk_that_fails_refuses_changes_and_keeps_the_confirmed_ones(launch, tmp_path, mount, begin, end, reason):
    with contextlib.ExitStack() as stack:
        try:
            disk = stack.enter_context(mount())
        except MountError as error:
            pytest.skip(str(error))
        agent = start(launch, disk.path / "state", runs=tmp_path / "runs")
        peer = launch.serfmp("peer", join=[agent], profile="lan")
        store(agent)
        processes = agent.pids_by_role()
        begin(disk)
        with connect(agent) as client, pytest.raises(AgentError, match=reason):
            client.set_value("refused", b"2")
        rollout = run_command(agent, "rollout", "deploy", "-node=one")
        assert (rollout.returncode, (tmp_path / "runs").exists()) == (2, False)
        assert reason in rollout.stdout + rollout.stderr
        assert agent.pids_by_role() == processes
        assert "Suspect one" not in peer.log()
        if mount is small_disk:  # a process that waits for a frozen disk cannot be killed
            agent.kill()
            agent = start(launch, disk.path / "state")
            wait_stored(agent, {"confirmed": b"1"})
        end(disk)
        with connect(agent) as client:
            client.set_value("later", b"3")
        agent.kill()
        agent = start(launch, disk.path / "state")
        wait_stored(agent, {"confirmed": b"1", "later": b"3"})
